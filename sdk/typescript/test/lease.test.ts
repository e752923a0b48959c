/** A lease is held while its function runs, and fences the writes of its client. */
import { once } from "node:events";
import { MessagesAnnotation, START, StateGraph } from "@langchain/langgraph";
import { expect, test } from "vitest";
import { Chat, type Lease, Statehouse } from "../src/index.js";
import { StatehouseSaver, StatehouseStore } from "../src/langgraph/index.js";
import { connect, gate, gateway } from "./helpers.js";

const LOST = { reason: "LeaseLost", written: "no" };
const THREAD = { configurable: { thread_id: "t" } };

/** End a lease behind its holder's back, and return the commit that did. */
async function revoke(client: Statehouse, { agentId, token }: Lease): Promise<number> {
  const lease = { agent_id: agentId, name: "lock", token: token.commitTs };
  const operations = [{ op: "release_lease" as const, ...lease }];
  return (await client.transport.call("commit", { operations })).commit_ts;
}

function graphOf(client: Statehouse) {
  return new StateGraph(MessagesAnnotation)
    .addNode("answer", () => ({ messages: ["Hello"] }))
    .addEdge(START, "answer")
    .compile({ checkpointer: new StatehouseSaver(client) });
}

/** Return a client whose requests get no response while `isSilent` says so. */
function connectThrough(isSilent: (url: string, body: string) => boolean, urls = [gateway.url]) {
  const send = async (url: string, init: RequestInit) => {
    if (!isSilent(url, String(init.body))) return fetch(gateway.url + new URL(url).pathname, init);
    await once(init.signal!, "abort");
    throw init.signal!.reason;
  };
  const { namespace } = connect();
  return new Statehouse(urls, { namespace, token: gateway.token, fetch: send });
}

const WRITES: Record<string, (client: Statehouse) => Promise<unknown>> = {
  put: (client) => client.put("scout", "goal", "shade"),
  delete: (client) => client.delete("scout", "goal"),
  transact: (client) => client.transact((tx) => tx.increment("scout", "steps")),
  fork: (client) => client.fork("scout", "second"),
  merge: (client) => client.merge("trial", "scout"),
  erase: (client) => client.erase("scout", { key: "old" }),
  lease: (client) => client.lease("scout", "other", () => {}),
  "a chat's append": (client) => new Chat("ben", client).append([{ role: "user", content: "?" }]),
  "a chat's deletion": (client) => new Chat("ben", client).delete(),
  "a graph": (client) => graphOf(client).invoke({ messages: ["Hi"] }, THREAD),
  "a thread's deletion": (client) => new StatehouseSaver(client).deleteThread("t"),
  "the store": (client) => new StatehouseStore(client).put(["notes"], "k", { text: "Hi" }),
};

test("every write of a lease's client succeeds while it is held, and none after", async () => {
  const client = connect();
  await client.put("scout", "old", 1);
  await client.fork("scout", "trial");
  await client.put("trial", "draft", 1);
  await WRITES["a chat's append"]!(client);
  await WRITES["a graph"]!(client);

  const lost = client.lease("job é,&", "lock", async (lease) => {
    const revokedAt = await revoke(client, lease);
    for (const [name, write] of Object.entries(WRITES)) {
      await expect(write(lease.client), name).rejects.toMatchObject(LOST);
    }
    expect(await client.replay("", { start: revokedAt }).toArray()).toHaveLength(1);
    expect(await lease.client.get("scout", "old")).toBe(1);
    await client.put("log", "failure", "lost");
  });
  await expect(lost).rejects.toThrow("had expired or been revoked");

  await client.lease("job é,&", "lock", async (lease) => {
    for (const write of Object.values(WRITES)) await write(lease.client);
  });
});

test("a holder that is cut off gets its signal, and cannot overwrite the next one", async () => {
  let isCutOff = false;
  const first = connectThrough(() => isCutOff);
  const second = connect({ namespace: first.namespace });
  const work = async (lease: Lease) => {
    isCutOff = true;
    await once(lease.signal, "abort");
    expect(lease.signal.reason).toMatchObject(LOST);
    const next = async ({ client, token }: Lease) => {
      expect(token.commitTs).toBeGreaterThan(lease.token.commitTs);
      await client.put("account", "balance", 110);
    };
    await second.lease("account", "lock", next, { waitMs: 60_000 });
    isCutOff = false;
    await lease.client.put("account", "balance", 101);
  };
  await expect(first.lease("account", "lock", work, { ttlSeconds: 2 })).rejects.toMatchObject(LOST);
  expect(await second.get("account", "balance")).toBe(110);
});

test("the loss of an outer lease fences and aborts an inner one, which is still released", async () => {
  const client = connect();
  const inner = async (outer: Lease, lease: Lease) => {
    const aborted = once(lease.signal, "abort");
    await revoke(client, outer);
    await expect(lease.client.put("b", "key", 1)).rejects.toMatchObject(LOST);
    await aborted;
  };
  const run = (outer: Lease) => outer.client.lease("b", "lock", (lease) => inner(outer, lease));
  await expect(client.lease("a", "lock", run, { ttlSeconds: 3 })).rejects.toThrow("been revoked");
  await client.lease("b", "lock", () => {});
});

test.each(["renew_lease", "release_lease"])(
  "a gateway that falls silent at %s does not cost the lease",
  async (operation) => {
    const renewals = gate(4); // They take longer than the TTL.
    let hasFailed = false;
    const isSilent = (url: string, body: string) => {
      hasFailed ||= body.includes(operation);
      if (hasFailed && url.includes("first")) return true;
      if (body.includes("renew_lease")) renewals.arrive();
      return false;
    };
    const client = connectThrough(isSilent, ["http://first.test", "http://second.test"]);
    const work = async ({ signal }: Lease) => renewals.opened.then(() => signal.aborted);
    expect(await client.lease("a", "lock", work, { ttlSeconds: 4 })).toBe(false);
    await client.lease("a", "lock", () => {});
  },
);

test("a lease that expires before its response arrives is acquired again", async () => {
  const other = connect();
  await other.put("a", "key", 0);
  let hasExpired = false;
  const delayed = async (url: string, init: RequestInit) => {
    const response = await fetch(url, init);
    if (hasExpired || !response.ok) return response;
    await other.lease("a", "lock", () => {}, { waitMs: 60_000 });
    hasExpired = true;
    return response;
  };
  const client = connect({ namespace: other.namespace, fetch: delayed });
  await client.lease("a", "lock", (lease) => lease.client.put("a", "key", 1), { ttlSeconds: 2 });
  expect(await other.get("a", "key")).toBe(1);
});

test("the release waits for a write that is under way, and fences later ones", async () => {
  const busy = async () => new Response("", { status: 429, headers: { "retry-after": "0.2" } });
  const faults: (typeof busy)[] = [];
  const client = connect({ fetch: (url, init) => faults.shift()?.() ?? fetch(url, init) });
  const { write, fenced } = await client.lease("a", "lock", (lease) => {
    faults.push(busy);
    return { write: lease.client.put("a", "key", 1), fenced: lease.client };
  });
  await write;
  await expect(fenced.put("a", "key", 2)).rejects.toMatchObject({ reason: "LeaseLost" });
  expect(await fenced.get("a", "key")).toBe(1);
});

test("a lease names its holder, and others wait only as long as they say", async () => {
  const client = connect();
  const take = (options: object) => client.lease("a", "lock", () => {}, options);
  const work = async () => {
    const held = { reason: "LeaseHeld", message: expect.stringContaining("worker 1") };
    await expect(take({})).rejects.toMatchObject(held);
    await expect(take({ waitMs: 100 })).rejects.toMatchObject(held);
    await expect(take({ waitMs: Infinity, signal: AbortSignal.timeout(100) })).rejects.toThrow();
  };
  await client.lease("a", "lock", work, { holder: "worker 1" });
  await expect(take({ ttl: 5 })).rejects.toThrow("the closest is `ttlSeconds`");
  for (const options of [{ ttlSeconds: 0 }, { waitMs: Number.NaN }, { holder: "" }]) {
    await expect(take(options)).rejects.toMatchObject({ reason: "InvalidRequest" });
  }
});

test("a gateway that does not fence is refused", async () => {
  const withoutEpoch = async (url: string, init: RequestInit) => {
    const response = await fetch(url, init);
    return new Response((await response.text()).replace(/,"epoch":\d+/, ""), response);
  };
  const held = connect({ fetch: withoutEpoch }).lease("a", "lock", () => expect.unreachable());
  await expect(held).rejects.toMatchObject({ reason: "UpgradeNeeded" });
});
