/** Real gateways and Python programs for tests. */
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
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

/** Start `statehousectl serve --console` on a data directory: by default a new, temporary one. */
export async function startGateway(given?: string, token: string = crypto.randomUUID()) {
  const directory = given ?? temporaryDirectory();
  const serve = ["serve", "--listen", "127.0.0.1:0", "--console", "--exit-with-parent"];
  const child = spawn(PYTHON, ["-P", "-m", "statehouse.cli", "--url", directory, ...serve], {
    env: { ...process.env, STATEHOUSE_SERVE_TOKEN: token },
    stdio: ["pipe", "pipe", "inherit"],
  });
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
