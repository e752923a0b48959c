import { once } from "node:events";
import { readFileSync, rmSync } from "node:fs";
import { createServer, globalAgent } from "node:http";
import https from "node:https";
import { type AddressInfo, Socket } from "node:net";
import { join } from "node:path";
import { pipeline } from "node:stream";
import tls from "node:tls";
import { expect, onTestFinished, test, vi } from "vitest";
import {
  Chat,
  ConflictError,
  InvalidRequestError,
  OutcomeUnknownError,
  PermissionDeniedError,
  Statehouse,
  UnavailableError,
} from "../src/index.js";
import {
  connect,
  type Fault,
  gateway,
  PYTHON,
  run,
  temporaryDirectory,
  withFaults,
} from "./helpers.js";

const lostResponse: Fault = async (send) => {
  await (await send()).text();
  throw new TypeError("fetch failed");
};
const refuse = (status: number, reason: string, written: string): Fault => {
  return async () => Response.json({ reason, detail: reason, written }, { status });
};

/** Nothing can listen on port 0. */
const DEAD_URL = "http://127.0.0.1:0";

test.each<[string, Fault]>([
  ["a lost response", lostResponse],
  ["a proxy's error", async (send) => (await send()) && new Response("<html>", { status: 504 })],
  ["a cut response", async (send) => new Response((await (await send()).text()).slice(0, 9))],
  ["an election", refuse(503, "NoLeader", "no")],
  ["overload", refuse(429, "Overloaded", "no")],
])("a write commits once after %s", async (_, fault) => {
  const client = connect({ fetch: withFaults(fault, fault) });
  expect((await client.put("a", "k", 1, { ifVersion: 0 })).version).toBe(1);
  expect((await client.getState("a", "k")).version).toBe(1);
});

test.each([
  [403, "PermissionDenied"],
  [409, "Conflict"],
])("status %d after an unknown outcome leaves it unknown", async (status, reason) => {
  const client = connect({ fetch: withFaults(lostResponse, refuse(status, reason, "no")) });
  const error = await client.put("a", "k", 1).catch((error) => error);
  expect(error).toBeInstanceOf(OutcomeUnknownError);
  expect(error).toMatchObject({ written: "unknown", cause: { reason } });
  const { idempotencyKey } = error;
  expect((await client.put("a", "k", 1, { idempotencyKey })).version).toBe(1);
});

test("a merge whose response was lost is reported as committed", async () => {
  const other = connect();
  await other.put("a", "k", 1);
  await other.fork("a", "b");
  await other.put("b", "k", 2);
  const client = connect({ namespace: other.transport.namespace, fetch: withFaults(lostResponse) });
  const error = await client.merge("b", "a").catch((error) => error);
  expect(error).toMatchObject({ reason: "AlreadyCommitted", written: "yes" });
  const commitTs = error.details.commit_ts;
  expect(await other.getState("a", "k")).toMatchObject({ value: 2, commitTs });
});

test.each([false, true])(
  "transact settles a lost commit that another has overtaken (it had committed: %s)",
  async (hasCommitted) => {
    const other = connect();
    let late = async () => new Response();
    const overtaken: Fault = async (send) => {
      late = send;
      if (hasCommitted) await (await send()).text();
      await other.put("a", "k", ((await other.get<number>("a", "k")) ?? 0) + 10);
      throw new TypeError("fetch failed");
    };
    const fetch = withFaults((send) => send(), overtaken);
    await connect({ namespace: other.namespace, fetch }).transact(async (tx) => {
      tx.put("a", "k", ((await tx.get<number>("a", "k")) ?? 0) + 1);
    });
    await (await late()).text();
    expect(await other.getState("a", "k")).toMatchObject({ value: 11, version: 2 });
  },
);

/** Return a client whose requests meet these faults, and the keys that it has sent. */
function recordingKeys(...faults: Fault[]) {
  const keys: (string | null)[] = [];
  const send = withFaults(...faults);
  const client = connect({
    fetch: (url, init) => {
      keys.push(new Headers(init.headers).get("idempotency-key"));
      return send(url, init);
    },
  });
  return { client, keys };
}
const expired = refuse(409, "RetryKeyExpired", "no");

test("writes use retry keys, dated by the last response", async () => {
  const { client, keys } = recordingKeys();
  const { commitTs } = await client.put("a", "k", 1);
  await new Chat("ben", client).append([{ role: "user", content: "Hi" }]);
  await client.put("a", "k", 2, { idempotencyKey: "mine" });
  await client.transact(async (tx) => tx.put("a", "k", 3));
  const dates = keys.map((key) => /^statehouse-retry:(\d+):/.exec(key ?? "")?.[1] ?? key);
  expect(dates).toEqual(["0", String(commitTs), "mine", expect.stringMatching(/^\d+$/)]);
});

test("an expired key is replaced if nothing was written", async () => {
  const { client, keys } = recordingKeys(refuse(503, "NoLeader", "no"), expired);
  expect((await client.put("a", "k", 1)).version).toBe(1);
  expect([keys.length, new Set(keys).size]).toEqual([3, 2]);
});

test("an expired key is kept if an attempt may have written", async () => {
  const { client, keys } = recordingKeys(lostResponse, expired, expired);
  const error = await client.put("a", "k", 1).catch((error) => error);
  expect(error).toBeInstanceOf(OutcomeUnknownError);
  const repeat = client.put("a", "k", 1, { idempotencyKey: error.idempotencyKey });
  await expect(repeat).rejects.toThrow(OutcomeUnknownError);
  expect([keys.length, new Set(keys).size]).toEqual([3, 1]);
});

test("a step that has committed keeps its expired key", async () => {
  const { client } = recordingKeys((send) => send(), expired);
  const step = new Chat("ben", client).step();
  step.append([{ role: "user", content: "Hi" }]);
  await step.commit();
  await expect(step.commit()).rejects.toThrow(OutcomeUnknownError);
});

test("the gateway's unknown outcome is passed on", async () => {
  const client = connect({ fetch: withFaults(refuse(500, "Internal", "unknown")) });
  await expect(client.put("a", "k", 1)).rejects.toThrow(OutcomeUnknownError);
});

test("a refusal is typed, and wrote nothing", async () => {
  const denied = await connect({ token: "wrong" })
    .put("a", "k", 1)
    .catch((error) => error);
  expect(denied).toBeInstanceOf(PermissionDeniedError);
  expect(denied).toMatchObject({ reason: "NotAuthenticated", written: "no" });
  await expect(connect().put("a", "k", 1, { ifVersion: 7 })).rejects.toThrow(ConflictError);
  await expect(connect().put("a", "", 1)).rejects.toThrow(InvalidRequestError);
});

test("a write that never connected wrote nothing", async () => {
  const client = new Statehouse(DEAD_URL, { timeoutMs: 60_000 });
  const stop = new AbortController();
  let attempts = 0;
  const counting = new Statehouse(DEAD_URL, {
    fetch: (url, init) => fetch(url, init).finally(() => ++attempts === 3 && stop.abort("enough")),
  });
  await expect(counting.put("a", "k", 1, { signal: stop.signal })).rejects.toBe("enough");
  await expect(client.get("a", "k", { timeoutMs: 100 })).rejects.toThrow(UnavailableError);
});

async function silentServer() {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  onTestFinished(() => void server.close().closeAllConnections());
  return { server, url: `http://127.0.0.1:${(server.address() as AddressInfo).port}` };
}

test("calls move on from a dead gateway, and stay with the live one", async () => {
  const urls: string[] = [];
  const client = new Statehouse([DEAD_URL, gateway.url], {
    token: gateway.token,
    fetch: (url, init) => {
      urls.push(new URL(url).origin);
      return fetch(url, init);
    },
  });
  await client.get("a", "k");
  await client.get("a", "k");
  expect(urls).toEqual([DEAD_URL, gateway.url, gateway.url]);
});

test("calls move on from an untrusted gateway, and fail at once if all are", async () => {
  const expired: Fault = async () => {
    throw new TypeError("fetch failed", { cause: { code: "CERT_HAS_EXPIRED" } });
  };
  const get = (...faults: Fault[]) => {
    const options = { token: gateway.token, fetch: withFaults(...faults) };
    return new Statehouse([gateway.url, gateway.url], options).get("nobody", "k");
  };
  expect(await get(expired)).toBeUndefined();
  await expect(get(expired, expired)).rejects.toThrow("NODE_EXTRA_CA_CERTS");
});

test("a gateway that hangs leaves time for the next", async () => {
  const { url } = await silentServer();
  const record = { key: "k", exists: true, value: 1, receipt: {} };
  const client = new Statehouse([url, DEAD_URL], {
    timeoutMs: 4000,
    fetch: async (to, init) => (to.startsWith(url) ? fetch(to, init) : Response.json(record)),
  });
  expect(await client.get("a", "k")).toBe(1);
});

test("a gateway that hangs leaves time for another behind the same URL", async () => {
  const { server, url } = await silentServer();
  const record = { key: "k", exists: true, value: 1, receipt: {} };
  server.once("request", () => {
    server.on("request", (_, response) => response.end(JSON.stringify(record)));
  });
  expect(await new Statehouse(url, { timeoutMs: 4000 }).get("a", "k")).toBe(1);
});

test("a response that does not end in time names the option", async () => {
  const { server, url } = await silentServer();
  server.on("request", (_, response) => response.write('{"key": '));
  const read = new Statehouse(url, { timeoutMs: 400 }).get("a", "k");
  await expect(read).rejects.toThrow(/no complete response in \d+ ms; .* raise timeoutMs/);
});

test("aborting a write that was sent leaves its outcome unknown", async () => {
  const { server, url } = await silentServer();
  const stop = new AbortController();
  const client = new Statehouse(url);
  const write = client.put("a", "k", 1, { signal: stop.signal });
  await once(server, "request");
  stop.abort("enough");
  await expect(write).rejects.toMatchObject({ written: "unknown", cause: "enough" });
  await expect(client.put("a", "k", 1, { signal: stop.signal })).rejects.toBe("enough");
});

test.each([
  [undefined, 0],
  ["Node.js/22", 0],
  ["Bun/1.3.0", 2],
  ["Deno/2.5.0", 2],
  ["Cloudflare-Workers", 2],
])("in the runtime %s, %i of two calls use the global fetch", async (userAgent, count) => {
  const spy = vi.fn(fetch);
  vi.stubGlobal("fetch", spy).stubGlobal("navigator", userAgent && { userAgent });
  onTestFinished(() => void vi.unstubAllGlobals());
  const client = connect();
  // Several packets, whose boundaries fall inside characters.
  const text = "€".repeat(100_000);
  await client.put("a", "k", text);
  expect(await client.get("a", "k")).toBe(text);
  expect(spy).toHaveBeenCalledTimes(count);
});

test("node:http repeats a write whose response was cut, and keeps its connection", async () => {
  const { server, url } = await silentServer();
  const keys: unknown[] = [];
  let connections = 0;
  server.on("connection", () => connections++);
  server.on("request", (request, response) => {
    if (keys.push(request.headers["idempotency-key"]) > 1) response.end('{"commit_ts":7}');
    else response.write('{"commit', () => response.destroy());
  });
  const { transport } = new Statehouse(url);
  for (let calls = 0; calls < 2; calls++) {
    expect(await transport.call("commit", { operations: [] })).toEqual({ commit_ts: 7 });
  }
  expect([keys.length, new Set(keys).size, connections]).toEqual([3, 2, 2]);
});

test("node:http gives up on a host that does not answer, having written nothing", async () => {
  const { server, url } = await silentServer();
  server.on("request", (_, response) => response.writeHead(307, { location: DEAD_URL }).end());
  vi.useFakeTimers({ toFake: ["setTimeout", "clearTimeout"] });
  onTestFinished(() => void vi.useRealTimers());
  const connecting = new Socket().connect({ host: "down", port: 80, lookup: () => {} });
  const agent = globalAgent as unknown as { createConnection(): Socket };
  vi.spyOn(agent, "createConnection").mockReturnValueOnce(connecting);
  const write = new Statehouse(["http://down", url]).put("a", "k", 1).catch((error) => error);
  await vi.waitUntil(() => connecting.listenerCount("error") > 0);
  await vi.advanceTimersByTimeAsync(10_000);
  // Each check advances the fake timers, which ends the pause before the next attempt.
  let error: unknown;
  void write.then((result) => (error = result));
  await vi.waitUntil(() => error, { timeout: 60_000 });
  expect(error).toMatchObject({ reason: "Protocol", written: "no" });
});

test("node:https calls a gateway only once its certificate is trusted", async () => {
  const cwd = temporaryDirectory();
  onTestFinished(() => rmSync(cwd, { recursive: true }));
  await run(PYTHON, ["-P", "-m", "statehouse.cli", "cert", "init", "n1=127.0.0.1"], { cwd });
  const [ca, cert, key] = ["ca.crt", "node.crt", "node.key"].map((name) =>
    readFileSync(join(cwd, "certs/n1", name)),
  );
  const proxy = tls.createServer({ cert, key }, (socket) => {
    const upstream = new Socket().connect(Number(new URL(gateway.url).port), "127.0.0.1");
    pipeline(socket, upstream, socket, () => {});
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  onTestFinished(() => {
    delete https.globalAgent.options.ca;
    https.globalAgent.destroy();
    proxy.close();
  });
  const direct = connect();
  const url = `https://127.0.0.1:${(proxy.address() as AddressInfo).port}`;
  const client = new Statehouse(url, { namespace: direct.namespace, token: gateway.token });
  await expect(client.put("a", "k", 1)).rejects.toThrow("check the URL and the certificate");
  // `fetch` does not use this agent.
  https.globalAgent.options.ca = ca;
  expect((await client.put("a", "k", "€")).version).toBe(1);
  expect([await client.get("a", "k"), await direct.get("a", "k")]).toEqual(["€", "€"]);
});

test("node:https fails at once on a port without TLS", async () => {
  const client = new Statehouse(gateway.url.replace("http:", "https:"));
  await expect(client.put("a", "k", 1)).rejects.toThrow("check the URL and the certificate");
});

test("close waits for the calls under way, and rejects new ones", async () => {
  const client = connect();
  const write = client.put("a", "k", 1);
  await client.close();
  expect(await connect({ namespace: client.namespace }).get("a", "k")).toBe(1);
  expect((await write).version).toBe(1);
  await expect(client.get("a", "k")).rejects.toMatchObject({ reason: "Closed" });
});

test.each([["localhost:50051"], ["agent-data"], ["http://ada:secret@host"], [[]]])(
  "the target %j is rejected",
  (target) => expect(() => new Statehouse(target)).toThrow(InvalidRequestError),
);

test.each([
  ["Bun 1.3", Object.assign(new Error("Unable to connect."), { code: "ConnectionRefused" }), false],
  ["Deno", new Error("error sending request: client error (Connect): tcp connect error"), false],
  ["Deno", new Error("error sending request: client error (SendRequest): connection closed"), true],
])("%s says whether a request was sent: %s", async (_, cause, wasSent) => {
  const fetch = () => Promise.reject(new TypeError("fetch failed", { cause }));
  const write = connect({ fetch, timeoutMs: 20 }).put("a", "k", 1);
  await expect(write).rejects.toThrow(wasSent ? OutcomeUnknownError : UnavailableError);
});
