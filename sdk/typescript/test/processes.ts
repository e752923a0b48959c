/** Real gateways and Python programs for tests. */
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

export const PACKAGE = fileURLToPath(new URL("..", import.meta.url));
export const ROOT = join(PACKAGE, "../..");

// The LangGraph tests need the environment of `scripts/conformance --python` instead.
process.env.STATEHOUSE_PYTHON ??= join(ROOT, ".venv/bin/python");
process.env.PYTHONPATH = ["sdk", "cluster", "statehouse"].map((name) => join(ROOT, name)).join(":");
export const PYTHON = process.env.STATEHOUSE_PYTHON;

export const run = promisify(execFile);

export function temporaryDirectory(): string {
  return mkdtempSync(join(tmpdir(), "statehouse-"));
}

/** Run Python code with `sys.argv[1:]` set to `args`, and return its output. */
export async function python(code: string, ...args: string[]): Promise<string> {
  return (await run(PYTHON, ["-P", "-c", code, ...args])).stdout;
}

/**
 * Start tests/helpers/forking, which spares later gateways and their nodes most of their imports.
 * Returns a function that stops it.
 */
export async function startPreloaders() {
  const child = spawn(PYTHON, ["-m", "tests.helpers.forking"], {
    cwd: ROOT,
    stdio: ["pipe", "pipe", "inherit"],
  });
  const exited = once(child, "exit");
  const line = await createInterface({ input: child.stdout })[Symbol.asyncIterator]().next();
  if (line.done) throw new Error("the preloaders did not start; see their error above");
  process.env.FORKING_PYTHON = line.value;
  return async () => {
    child.stdin.end();
    await exited;
  };
}

/** Start `statehousectl`. It is forked, as is the node of a data directory that it opens. */
export function startCommand(args: string[], token: string) {
  const forkingPython = process.env.FORKING_PYTHON!;
  return spawn(forkingPython, ["-P", "-m", "statehouse.cli", ...args], {
    env: { ...process.env, STATEHOUSE_PYTHON: forkingPython, STATEHOUSE_SERVE_TOKEN: token },
    stdio: ["pipe", "pipe", "inherit"],
  });
}

/** Start `statehousectl serve --console` on a data directory: by default a new, temporary one. */
export async function startGateway(given?: string, token: string = crypto.randomUUID()) {
  const directory = given ?? temporaryDirectory();
  const serve = ["serve", "--listen", "127.0.0.1:0", "--console", "--exit-with-parent"];
  const child = startCommand(["--url", directory, ...serve], token);
  const exited = once(child, "exit");
  const consoleUrl = await new Promise<string>((resolve, reject) => {
    let output = "";
    child.stdout.on("data", (text) => {
      output += text;
      const match = /http:\S+\?token=\S+(?=\s)/.exec(output);
      if (match) resolve(match[0]);
    });
    exited.then(() => reject(new Error(`the gateway did not start: ${output}`)), reject);
  });
  const stop = async () => {
    child.stdin.end();
    await exited;
    if (!given) rmSync(directory, { recursive: true });
  };
  return { url: new URL(consoleUrl).origin, token, directory, consoleUrl, child, stop };
}
