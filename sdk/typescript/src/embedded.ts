/**
 * Embedded mode: a gateway that runs as a child process, on a data directory.
 *
 * Node's modules are loaded on first use, so that bundlers for other runtimes never see them.
 */
import type { ChildProcessWithoutNullStreams } from "node:child_process";
import type { Socket } from "node:net";
import { invalidRequest, StatehouseError } from "./errors.js";

/** Where to send a request. */
export interface Endpoint {
  url: string;
  token?: string | undefined;
}

/** The gateways behind a target. */
export interface Gateways {
  readonly count: number;
  /** Return the gateway at an index, which wraps around. */
  endpoint(index: number): Promise<Endpoint>;
  /** Called whenever a gateway has responded. */
  onResponse?(): void;
  release(): Promise<void>;
}

const INSTALL_ADVICE =
  "Embedded mode runs Statehouse's Python package. In a clone of Statehouse, run " +
  "`pip install -e . && pip install -e ./sdk`; then put statehousectl on PATH, or set " +
  "STATEHOUSE_PYTHON to that Python";

/** On `globalThis`, because a hot reload evaluates this module again, and closes nothing. */
const GATEWAYS = Symbol.for("statehouse.gateways");

function gatewaysByDirectory(): Map<string, EmbeddedGateway> {
  const shared = globalThis as { [GATEWAYS]?: Map<string, EmbeddedGateway> };
  shared[GATEWAYS] ??= new Map();
  return shared[GATEWAYS];
}

/** Return whether a target is a path. As in the Python client, a bare name is not. */
export function isDirectory(target: string): boolean {
  return /^(\.{1,2}|~)([\\/]|$)|^([A-Za-z]:)?[\\/]/.test(target);
}

/** Return this process's gateway for a directory. It stops when all its users have released it. */
export function embeddedGateway(target: string): Gateways {
  if (typeof process === "undefined" || !process.getBuiltinModule) {
    throw invalidRequest(`a directory needs Node.js 20.16 or later; pass a gateway's URL instead`);
  }
  const home = () => process.getBuiltinModule("node:os").homedir();
  const directory = process.getBuiltinModule("node:path").resolve(target.replace(/^~/, home));
  gatewaysByDirectory().get(directory)?.retireIfReplaced();
  const gateway = gatewaysByDirectory().get(directory) ?? new EmbeddedGateway(directory);
  gatewaysByDirectory().set(directory, gateway);
  gateway.users++;
  return {
    count: 1,
    async endpoint() {
      if (gateway.isRetired) {
        const problem = "it was moved or deleted while this client was open; create a new client";
        throw new StatehouseError("DataDirectory", `cannot open ${directory}: ${problem}`);
      }
      return gateway.endpoint().catch((error: Error) => {
        throw new StatehouseError("EmbeddedStart", `${error.message}\n${INSTALL_ADVICE}`);
      });
    },
    onResponse: () => gateway.noteDirectory(),
    release: () => gateway.release(),
  };
}

class EmbeddedGateway {
  users = 0;
  isRetired = false;
  readonly #directory: string;
  #child: Child | undefined;
  /** The inode of the directory that it serves, which only the first call creates. */
  #inode: bigint | undefined;

  constructor(directory: string) {
    this.#directory = directory;
  }

  endpoint(): Promise<Endpoint> {
    if (!this.#child?.isRunning) this.#child = new Child(this.#directory);
    return this.#child.endpoint;
  }

  noteDirectory(): void {
    this.#inode ??= inodeOf(this.#directory);
  }

  /**
   * Make way for a new gateway if the directory was deleted or replaced, which a gateway refuses to
   * follow. Waiting for the last `close()` would not do: clients from before a reload never close.
   */
  retireIfReplaced(): void {
    if (this.#inode === undefined || this.#inode === inodeOf(this.#directory)) return;
    this.isRetired = true;
    gatewaysByDirectory().delete(this.#directory);
    void this.#child?.stop();
  }

  async release(): Promise<void> {
    if (--this.users > 0) return;
    if (!this.isRetired) gatewaysByDirectory().delete(this.#directory);
    await this.#child?.stop();
  }
}

/** One run of `statehousectl serve`. It ends when its input closes, even if we are killed. */
class Child {
  isRunning = true;
  readonly endpoint: Promise<Endpoint>;
  readonly #process: ChildProcessWithoutNullStreams;
  readonly #ended: Promise<string>;

  constructor(directory: string) {
    const token = crypto.randomUUID();
    const child = spawnGateway(directory, token);
    this.#process = child;
    this.#ended = new Promise<string>((resolve) => {
      child.on("error", (error) => resolve(error.message));
      child.on("exit", (status, signal) => resolve(`it exited with ${signal ?? status}`));
    }).finally(() => {
      this.isRunning = false;
    });
    child.stdin.on("error", () => {}); // Closing the input of a dead process is not a failure.
    this.endpoint = this.#address(directory).then((url) => ({ url, token }));
    // A pending call has a timer, which keeps Node alive. Nothing else should.
    child.unref();
    for (const pipe of [child.stdin, child.stdout, child.stderr]) (pipe as Socket).unref?.();
  }

  #address(directory: string): Promise<string> {
    const child = this.#process;
    return new Promise((resolve, reject) => {
      let output = "";
      let log = "";
      let url: string | undefined;
      child.stdout.setEncoding("utf8").on("data", (text: string) => {
        if (url) return;
        output += text;
        url = /http:\/\/127\.0\.0\.1:\d+(?=\D)/.exec(output)?.[0];
        if (url) resolve(url);
      });
      child.stderr.setEncoding("utf8").on("data", (text: string) => {
        if (url) process.stderr.write(text);
        else log += text;
      });
      child.on("close", async () => {
        const problem = log.trim().slice(-2000) || (await this.#ended);
        reject(new Error(`cannot start ${child.spawnfile} for ${directory}: ${problem}`));
      });
    });
  }

  async stop(): Promise<void> {
    this.#process.ref();
    this.#process.stdin.end();
    await this.#ended;
  }
}

function inodeOf(directory: string): bigint | undefined {
  try {
    return process.getBuiltinModule("node:fs").statSync(directory, { bigint: true }).ino;
  } catch {
    return undefined;
  }
}

function spawnGateway(directory: string, token: string): ChildProcessWithoutNullStreams {
  const python = process.env.STATEHOUSE_PYTHON;
  const serve = ["--url", directory, "serve", "--listen", "127.0.0.1:0", "--exit-with-parent"];
  // -P keeps the working directory out of Python's module search path.
  const args = python ? ["-P", "-m", "statehouse.cli", ...serve] : serve;
  return process.getBuiltinModule("node:child_process").spawn(python || "statehousectl", args, {
    env: { ...process.env, STATEHOUSE_SERVE_TOKEN: token },
    // In its own process group, it survives Ctrl-C for as long as our handlers still write.
    detached: true,
    windowsHide: true,
  });
}
