/** What test files share. */
import { cpSync } from "node:fs";
import { join } from "node:path";
import { inject } from "vitest";
import { type ClientOptions, Statehouse } from "../src/index.js";
import { PACKAGE, ROOT, run } from "./processes.js";

export * from "./processes.js";

/** The shared gateway. Python code can open its `directory` at the same time. */
export const gateway = inject("gateway");

/** Return a client of the shared gateway, by default in a namespace of its own. */
export function connect(options: ClientOptions = {}): Statehouse {
  const namespace = `test-${crypto.randomUUID()}`;
  return new Statehouse(gateway.url, { namespace, token: gateway.token, ...options });
}

/** Return the arguments with which Node runs a TypeScript file. */
export function nodeArguments(file: string): string[] {
  return ["--import", join(PACKAGE, "node_modules/tsx/dist/loader.mjs"), file];
}

/** Run a TypeScript file with Node in a working directory, and return its output. */
export async function runTypeScript(file: string, cwd: string, ...args: string[]) {
  const env = { ...process.env, TSX_TSCONFIG_PATH: join(PACKAGE, "tsconfig.json") };
  return (await run(process.execPath, [...nodeArguments(file), ...args], { cwd, env })).stdout;
}

/** Run `examples/NAME/FILE`, from a copy that can import this package's dependencies. */
export function runExample(name: string, file: string, cwd: string): Promise<string> {
  const copy = join(PACKAGE, "build/examples", name);
  const filter = (path: string) => !/(node_modules|package\.json)$/.test(path);
  cpSync(join(ROOT, "examples", name), copy, { recursive: true, filter });
  return runTypeScript(join(copy, file), cwd);
}

/** Log in to a console, and return a function that fetches the HTML of one of its pages. */
export async function openConsole(consoleUrl: string) {
  const login = await fetch(consoleUrl, { redirect: "manual" });
  const cookie = login.headers.getSetCookie().map((header) => header.split(";")[0]);
  return async (path: string): Promise<string> => {
    const headers = { cookie: cookie.join("; ") };
    const response = await fetch(new URL(path.replaceAll("&amp;", "&"), consoleUrl), { headers });
    if (!response.ok) throw new Error(`${path} responded with status ${response.status}`);
    return response.text();
  };
}

/** Stands in for one request, which it may pass on with `send`. */
export type Fault = (send: () => Promise<Response>) => Promise<Response>;

/** Return a `fetch` whose first requests meet these faults. */
export function withFaults(...faults: Fault[]) {
  return (url: string, init: RequestInit) => {
    const send = () => fetch(url, init);
    return faults.shift()?.(send) ?? send();
  };
}

/** Return the target of the first link in a page whose markup matches. */
export function linkIn(page: string, pattern: RegExp): string {
  const link = page.match(/<a [^>]*href=.*?<\/a>/gs)?.find((markup) => pattern.test(markup));
  if (!link) throw new Error(`no link matches ${pattern}`);
  return /href="([^"]*)"/.exec(link)![1]!;
}

/** Return a barrier that opens once `count` callers have arrived. */
export function gate(count: number) {
  let open = () => {};
  const opened = new Promise<void>((resolve) => {
    open = resolve;
  });
  function arrive(): Promise<void> {
    if (--count === 0) open();
    return opened;
  }
  return { opened, arrive };
}
