/** A missing or mistyped value never widens what a call selects. */
import { emptyCheckpoint } from "@langchain/langgraph-checkpoint";
import { expect, test } from "vitest";
import { InvalidRequestError, Statehouse } from "../src/index.js";
import { StatehouseSaver, StatehouseStore } from "../src/langgraph/index.js";
import { connect, gateway } from "./helpers.js";

const client = connect();
const [saver, store] = [new StatehouseSaver(client), new StatehouseStore(client)];
const thread = (thread_id: unknown) => ({ configurable: { thread_id } });
const metadata = { source: "input", step: -1, parents: {} } as const;

/** Calls in which an id or a name is wrong. */
const NAMED: Record<string, (wrong: never) => unknown> = {
  namespace: (namespace) => new Statehouse(gateway.url, { namespace }),
  get: (key) => client.get("a", key),
  scan: (agentId) => client.scan(agentId).toArray(),
  "scan's prefix": (prefix) => client.scan("a", { prefix }).toArray(),
  "keys' prefix": (prefix) => client.keys("a", { prefix }).toArray(),
  "search's prefix": (prefix) => client.search("a", "word", { prefix }),
  "a transaction's scan": (prefix) => client.transact((tx) => tx.scan("a", { prefix })),
  "a transaction's search": (prefix) => client.transact((tx) => tx.search("a", "word", { prefix })),
  replay: (agentId) => client.replay(agentId).toArray(),
  "replay's prefix": (prefix) => client.replay("", { prefix }).toArray(),
  "replay's run": (runId) => client.replay("", { runId }).toArray(),
  "replay's cause": (causedBy) => client.replay("", { causedBy }).toArray(),
  watch: (agentId) => client.watch(agentId, { after: 0 }).next(),
  "watch's prefix": (prefix) => client.watch("", { prefix, after: 0 }).next(),
  "diff's prefix": (prefix) => client.diff("a", { a: 1, prefix }),
  "merge's prefix": (prefix) => client.merge("a", "b", { prefix }),
  erase: (agentId) => client.erase(agentId, { everything: true }),
  "erase's point": (before) => client.erase("a", { everything: true, before }),
  "a checkpoint's thread": (id) => saver.put(thread(id), emptyCheckpoint(), metadata, {}),
  deleteThread: (id) => saver.deleteThread(id),
  "an item's key": (key) => store.get(["memories"], key),
  "a search's namespace": (namespacePrefix) => store.batch([{ namespacePrefix }]),
  "a search's label": (label) => store.batch([{ namespacePrefix: ["memories", label] }]),
};

test.each(Object.entries(NAMED))("%s must be given", async (_, call) => {
  await client.put("a", "key", "word");
  for (const wrong of [undefined, null, { id: 1 }]) {
    await expect(async () => call(wrong as never)).rejects.toThrow(InvalidRequestError);
  }
});

test.each([{ user: undefined }, { user: { $eq: undefined } }, { user: { id: undefined } }])(
  "a filter with undefined is rejected: %o",
  async (filter) => {
    await expect(store.search(["memories"], { filter })).rejects.toThrow(InvalidRequestError);
    await expect(client.search("a", "b", { where: filter })).rejects.toThrow(InvalidRequestError);
    await expect(saver.list({}, { filter }).next()).rejects.toThrow(InvalidRequestError);
  },
);

test("a listing is not widened", async () => {
  const prefix = undefined as never;
  await expect(store.listNamespaces({ prefix })).rejects.toThrow(InvalidRequestError);
  await expect(saver.list(thread({ id: 1 })).next()).rejects.toThrow(InvalidRequestError);
  await expect(saver.getTuple(thread({ id: 1 }))).rejects.toThrow(InvalidRequestError);
});

test("a number is the same thread id as its text", async () => {
  await saver.put(thread(7), emptyCheckpoint(), metadata, {});
  expect(await saver.getTuple(thread("7"))).toBeDefined();
});

test("a merge's prefix ends within a name only with partialNames", async () => {
  const client = connect();
  await client.put("live", "user-1", 1);
  await client.fork("live", "trial");
  await client.put("trial", "user-10", 2);
  await expect(client.merge("trial", "live", { prefix: "user-1" })).rejects.toThrow("user-10");
  await client.merge("trial", "live", { prefix: "user-1", partialNames: true });
  expect(await client.get("live", "user-10")).toBe(2);
});
