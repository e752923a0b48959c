/** Calls through `node:http`, which takes a fraction of the CPU time of Node's `fetch`. */
import type { IncomingMessage } from "node:http";

/** What a call needs of a `Response`. */
export interface Reply {
  readonly ok: boolean;
  readonly status: number;
  readonly headers: { get(name: string): string | null };
  text(): Promise<string>;
}

/** Sends a POST request, and follows no redirect. */
export type Post = (
  url: string,
  request: { headers: Record<string, string>; body: string; signal: AbortSignal },
) => Promise<Reply>;

/** As in Node's `fetch`. A gateway whose host is down must leave time for another. */
const CONNECT_TIMEOUT_MS = 10_000;

/** Whether this is Node.js itself. Bun, Deno and workerd imitate `process`, but name themselves. */
export function isNode(): boolean {
  if (typeof process === "undefined" || process.release?.name !== "node") return false;
  // Node.js 20 has no `navigator`.
  const { navigator } = globalThis as { navigator?: { userAgent?: string } };
  const isImitation = navigator !== undefined && !navigator.userAgent?.startsWith("Node.js");
  return !isImitation && typeof process.getBuiltinModule === "function";
}

/** Uses Node's global agents, which keep connections open without keeping the program running. */
export const nodePost: Post = (url, { headers, body, signal }) =>
  new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const http = url.startsWith("https:")
      ? process.getBuiltinModule("node:https")
      : process.getBuiltinModule("node:http");
    const request = http.request(url, { method: "POST", headers }, (response) => {
      const chunks: Buffer[] = [];
      response.on("data", (chunk) => chunks.push(chunk)).on("error", reject);
      response.on("end", () => resolve(replyOf(response, chunks)));
    });
    const abort = () => request.destroy() && reject(signal.reason);
    signal.addEventListener("abort", abort);
    request.once("close", () => signal.removeEventListener("abort", abort));
    request.once("socket", (socket) => {
      if (!socket.connecting) return;
      const timer = setTimeout(() => request.destroy(connectTimeout()), CONNECT_TIMEOUT_MS);
      const stop = () => clearTimeout(timer);
      socket.once("connect", stop).once("close", stop);
    });
    request.on("error", reject).end(body);
  });

function replyOf({ statusCode: status = 0, headers }: IncomingMessage, chunks: Buffer[]): Reply {
  return {
    ok: status >= 200 && status < 300,
    status,
    headers: { get: (name) => headers[name]?.toString() ?? null },
    text: async () => Buffer.concat(chunks).toString(),
  };
}

function connectTimeout(): Error {
  const error = new Error(`no connection in ${CONNECT_TIMEOUT_MS} ms`);
  return Object.assign(error, { code: "CONNECT_TIMEOUT" });
}
