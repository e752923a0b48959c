/** Store reads and writes are attributed to graph steps, without any code in the application. */
import { createRequire } from "node:module";
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";
import { tool } from "@langchain/core/tools";
import {
  Annotation,
  Command,
  entrypoint,
  getConfig,
  getStore,
  interrupt,
  MemorySaver,
  Send,
  START,
  StateGraph,
  task,
} from "@langchain/langgraph";
import { AsyncBatchedStore } from "@langchain/langgraph-checkpoint";
import { afterEach, beforeEach, describe, expect, it, vi } from "vitest";
import { z } from "zod";
import type { Statehouse } from "../../src/index.js";
import { StatehouseSaver, StatehouseStore } from "../../src/langgraph/index.js";
import { runOf } from "../../src/langgraph/provenance.js";
import { connect, gateway } from "../helpers.js";

const POLICY = ["policy"];
const DURABILITIES = ["async", "sync", "exit"] as const;
const Log = Annotation.Root({
  log: Annotation<string[]>({ reducer: (a, b) => a.concat(b), default: () => [] }),
});

let client: Statehouse;
let store: StatehouseStore;
let checkpointer: StatehouseSaver;
const warn = vi.spyOn(console, "warn");

/** The store has the items a, b and c, and the deleted item x. */
beforeEach(async () => {
  client = connect();
  [store, checkpointer] = [new StatehouseStore(client), new StatehouseSaver(client)];
  await store.batch([..."abcx"].map((key) => ({ namespace: POLICY, key, value: { key } })));
  await store.delete(POLICY, "x");
});

afterEach(() => expect(warn).not.toHaveBeenCalled());

const thread = (thread_id = "t", rest = {}) => ({ configurable: { thread_id }, ...rest });
const compile = (builder: any) => builder.compile({ checkpointer, store });

async function read(...keys: string[]) {
  for (const key of keys) await getStore()!.get(POLICY, key);
  return { log: keys };
}

const writeNote = () => getStore()!.put(POLICY, "note", {});

/** A node that does these things in order. A string is an item to read. */
function doing(...actions: (string | (() => unknown))[]) {
  return async () => {
    for (const action of actions) await (typeof action === "string" ? read(action) : action());
    return {};
  };
}

function chain(nodes: Record<string, any>, options = {}): any {
  const builder: any = new StateGraph(Log);
  let previous: string = START;
  for (const [name, node] of Object.entries(nodes)) {
    builder.addNode(name, node, options).addEdge(previous, name);
    previous = name;
  }
  return builder;
}

function gate() {
  let open!: () => void;
  const opened = new Promise<void>((resolve) => {
    open = resolve;
  });
  return { open, opened };
}

const itemsOf = (reads: { key: string; observed: boolean }[] = []) =>
  [...new Set(reads.flatMap(({ key, observed }) => (observed ? key.slice(1) : [])))]
    .sort()
    .join("");

/** Return the observed items of each commit of an agent that has any, sorted. */
async function reads(agent_id = "t") {
  const request = { agent_id, with_reads: true, limit: 1000 };
  const { events } = await client.transport.call("history/replay", request);
  return events.flatMap((event) => itemsOf(event.reads) || []).sort();
}

/** Return each reader of an item, as its thread and step. */
async function readers(key: string, version?: number) {
  const request = { agent_id: "store/policy", key: `:${key}`, version };
  const impact = await client.transport.call("history/impact", request);
  return impact.readers.map(({ agent_id, steps }) => `${agent_id}:${steps.map((s) => s.name)}`);
}

const explain = async (agent_id: string, key: string) =>
  (await client.transport.call("history/explain", { agent_id, key })).commits;

/** Return the items that `explain` reaches from a thread's latest checkpoint. */
async function explained(agentId = "t") {
  return itemsOf((await explain(agentId, "langgraph/newest/")).flatMap((commit) => commit.reads));
}

describe.each(DURABILITIES)("with durability %s", (durability) => {
  const config = (name = "t") => thread(name, { durability });

  it("finds the three readers of a version among concurrent threads, and no others", async () => {
    const lookUp = tool(({ key }) => read(key), {
      name: "f",
      schema: z.object({ key: z.string() }),
    });
    const node = ({ log }: any) => lookUp.invoke({ key: log.at(-1) }, { metadata: {} });
    const graph = compile(chain({ node, idle: () => ({}) }));
    await graph.invoke({ log: ["a"] }, config("early"));
    await store.put(POLICY, "a", { changed: true });
    const work = Object.entries({ t: "a", u: "b", v: "a", w: "never written", y: "a" });
    await Promise.all(work.map(([name, key]) => graph.invoke({ log: [key] }, config(name))));
    await graph.invoke({ log: ["c"] }, config());
    const step = durability === "exit" ? "node, idle" : "node";
    expect((await readers("a")).sort()).toEqual(["t", "v", "y"].map((name) => `${name}:${step}`));
    expect(await readers("a", 1)).toEqual([`early:${step}`]);
    expect([await reads(), await reads("w"), await explained()]).toEqual([["a", "c"], [], "ac"]);
  });

  it.each([undefined, true, false])("covers a subgraph with checkpointer %s", async (own) => {
    const inner = doing(writeNote, "b");
    const outer = chain({ inner }).compile({ checkpointer: own });
    const graph = compile(chain({ first: () => read("a"), outer, last: () => read("c") }));
    await graph.invoke({ log: [] }, config());
    expect(await explained()).toBe("abc");
    expect([...(await reads()).join("")].sort()).toEqual(["a", "b", "c"]);
    const [write] = await explain("store/policy", ":note");
    expect(write!.metadata.extra).toEqual({
      thread_id: "t",
      node: "inner",
      step: "1",
      "statehouse.keep": "actor reason thread_id node step",
    });
    if (durability === "exit") return;
    expect(await readers("b")).toEqual([own === false ? "t:outer" : "t:inner"]);
    const { events } = await client.transport.call("history/replay", { agent_id: "t" });
    const step = events.find((e) => e.metadata.extra?.store_writes === String(write!.commit_ts));
    expect(write!.linked).toContain(step!.commit_ts);
  });

  it("covers a run that another process resumes", async () => {
    const keys = [..."bx"];
    const ask = doing(
      () => read(keys.shift()!),
      () => interrupt("ok?"),
    );
    const builder = chain({ done: () => read("a") })
      .addNode("ask", ask)
      .addEdge(START, "ask");
    await compile(builder).invoke({ log: [] }, config());
    expect(await reads()).toEqual(["a", "b"]);
    checkpointer = new StatehouseSaver(client);
    await compile(builder).invoke(new Command({ resume: true }), config());
    expect([await reads(), await explained()]).toEqual([["a", "b", "x"], "abx"]);
  });

  it("gives the reads of an aborted attempt to no later one", async () => {
    const [controller, finish] = [new AbortController(), gate()];
    const attempts = [
      doing(
        "b",
        () => controller.abort(),
        () => finish.opened,
      ),
      () => ({}),
    ];
    const graph = compile(chain({ first: () => read("a"), second: () => attempts.shift()!() }));
    const { signal } = controller;
    await expect(graph.invoke({ log: [] }, { ...config(), signal })).rejects.toThrow(/abort/i);
    await expect.poll(async () => (await graph.getState(thread())).next).toEqual(["second"]);
    await graph.invoke(null, config());
    finish.open();
    expect([await readers("b"), await explained()]).toEqual([[], "a"]);
  });

  it("keeps concurrent runs of one thread apart", async () => {
    const [hasRead, finish] = [gate(), gate()];
    const slow = doing("a", hasRead.open, () => finish.opened);
    const first = compile(chain({ node: slow })).invoke({ log: [] }, config());
    await hasRead.opened;
    await compile(chain({ node: () => read("b") })).invoke({ log: [] }, config());
    expect(await reads()).toEqual(["b"]);
    finish.open();
    await first;
    expect(await reads()).toEqual(["a", "b"]);
  });

  it("records a read once if every first response is lost", async () => {
    const answered = new Set<string | null>([null]);
    const lossy = connect({
      namespace: client.transport.namespace,
      async fetch(url, init) {
        const response = await fetch(url, init);
        const key = new Headers(init.headers).get("idempotency-key");
        if (answered.has(key)) return response;
        answered.add(key);
        throw new TypeError("connection reset");
      },
    });
    [store, checkpointer] = [new StatehouseStore(lossy), new StatehouseSaver(lossy)];
    const graph = compile(chain({ node: doing("a", writeNote) }));
    for (const _ of [1, 2]) await graph.invoke({ log: [] }, config());
    expect(await reads()).toEqual(["a", "a"]);
    expect((await client.getState("store/policy", ":note")).version).toBe(2);
  });

  it("covers the functional API", async () => {
    const lookUp = task("lookUp", read);
    const main = entrypoint({ name: "main", checkpointer, store }, async () => {
      await read("c");
      return Promise.all([lookUp("a"), lookUp("b")]);
    });
    await main.invoke({}, config());
    expect(await reads()).toEqual(durability === "exit" ? ["abc"] : ["a", "b", "c"]);
    expect(await explained()).toBe("abc");
  });
});

it("keeps the reads and the errors of parallel tasks apart", async () => {
  const worker = async (key: string) => {
    if (key !== "!") return read(key);
    await expect(getStore()!.search(POLICY, { filter: { a: { $like: 1 } } })).rejects.toThrow();
    return {};
  };
  const builder = new StateGraph(Log)
    .addNode("worker", worker as any)
    .addConditionalEdges(START, ({ log }) => log.map((key) => new Send("worker", key)));
  await compile(builder).invoke({ log: [..."a!bx"] }, thread());
  expect([await reads(), await explained()]).toEqual([["a", "b", "x"], "abx"]);
});

it("records what searches return, with its rank, and direct calls of the store", async () => {
  const search = async () => {
    await store.get(POLICY, "b");
    await getStore()!.search(POLICY, { query: "b", limit: 1 });
    await getStore()!.search(POLICY, { filter: { key: "c" } });
    return {};
  };
  await compile(chain({ search })).invoke({ log: [] }, thread());
  const found = (await explain("t", "langgraph/newest/")).flatMap((commit) => commit.reads);
  const ranks = found.filter((read) => read.observed).map(({ key, rank }) => [key, rank]);
  expect(Object.fromEntries(ranks)).toEqual({ ":b": 1, ":c": 0 });
});

it.each([false, true])("covers retries and failures; in a subgraph: %s", async (isNested) => {
  const keys = [..."abc"];
  const flaky = async () => {
    if ((await read(keys.shift()!)).log[0] !== "c") throw new Error("flaky");
    return {};
  };
  const retryPolicy = { maxAttempts: 2, initialInterval: 0, jitter: false, logWarning: false };
  const node = isNested ? chain({ flaky }).compile() : flaky;
  const graph = compile(chain({ node }, { retryPolicy }));
  await expect(graph.invoke({ log: [] }, thread())).rejects.toThrow("flaky");
  await graph.invoke(null, thread());
  expect(await reads()).toEqual(isNested ? ["a", "b", "c"] : ["ab", "c"]);
});

it("covers a subgraph that leaves with a command, and a node with a timeout", async () => {
  const leave = async () => new Command({ graph: Command.PARENT, update: await read("a") });
  const nodes = { outer: chain({ leave }).compile(), timed: () => read("b") };
  await compile(chain(nodes, { timeout: 100_000 })).invoke({ log: [] }, thread());
  expect([await reads(), await explained()]).toEqual([["a", "b"], "ab"]);
});

it("records the reads of a replay, also from a subgraph's checkpoint", async () => {
  let pauses = 1;
  const outer = chain({ inner: doing(() => pauses-- > 0 && interrupt("ok?"), "b") }).compile();
  const graph = compile(chain({ first: () => read("a"), outer, last: () => read("c") }));
  await graph.invoke({ log: [] }, thread());
  const paused = await graph.getState(thread(), { subgraphs: true });
  await graph.invoke(new Command({ resume: true }), thread());
  await store.put(POLICY, "b", { changed: true });
  const replayed = await graph.invoke(null, paused.tasks[0].state.config);
  expect(replayed.log.at(-1)).toBe("c");
  expect([await readers("b", 1), await readers("b", 2)]).toEqual([["t:inner"], ["t:inner"]]);
  expect(await readers("c")).toEqual(["t:last", "t:last"]);
});

it("records the reads of background work with its write, not with a later step", async () => {
  const start = gate();
  let background: Promise<void> | undefined;
  const reflect = async () => {
    await start.opened;
    await store.get(POLICY, "a");
    await store.put(POLICY, "note", {});
  };
  const first = doing(() => {
    background = reflect();
  });
  const second = doing(start.open, () => background);
  await compile(chain({ first, second })).invoke({ log: [] }, thread());
  const [write] = await explain("store/policy", ":note");
  expect([await reads(), itemsOf(write!.reads)]).toEqual([[], "a"]);
  expect(write!.metadata.extra).toMatchObject({ node: "first", after_tasks: expect.any(String) });
  expect(write!.linked.length).toBeGreaterThan(0);
});

it("links across namespaces, and only names the step of another saver", async () => {
  const node = doing(writeNote, "a");
  const other = connect();
  checkpointer = new StatehouseSaver(other);
  await compile(chain({ node })).invoke({ log: [] }, thread());
  expect(await readers("a")).toEqual(["t:node"]);
  expect((await explain("store/policy", ":note"))[0]!.linked).toHaveLength(1);
  const graph = chain({ node }).compile({ checkpointer: new MemorySaver(), store });
  await graph.invoke({ log: [] }, thread("u"));
  const [write] = await explain("store/policy", ":note");
  expect(write).toMatchObject({ linked: [], metadata: { extra: { thread_id: "u" } } });
});

it("marks a step that read more than a commit can hold", async () => {
  const items = Array.from({ length: 1100 }, (_, n) => ({
    namespace: POLICY,
    key: `${n}`,
    value: {},
  }));
  await store.batch(items);
  const greedy = doing(() => getStore()!.search(POLICY, { limit: 1100 }), "a");
  await compile(chain({ greedy })).invoke({ log: [] }, thread());
  const { events } = await client.transport.call("history/replay", { agent_id: "t" });
  expect(events.filter((event) => event.metadata.extra?.["provenance.truncated"])).toHaveLength(1);
});

it("keeps nothing of an abandoned run, and leaves the application's config alone", async () => {
  setFlagsFromString("--expose-gc");
  const collectGarbage = runInNewContext("gc");
  let run: WeakRef<object> | undefined;
  const abandon = async () => {
    const controller = new AbortController();
    const node = async () => {
      await read("a");
      run = new WeakRef(runOf(getConfig())!);
      controller.abort();
      return new Promise(() => {});
    };
    const config = thread();
    const { signal } = controller;
    await compile(chain({ node }))
      .invoke({ log: [] }, { ...config, signal })
      .catch(() => {});
    await checkpointer.getTuple(config);
    expect(Reflect.ownKeys(config.configurable)).toEqual(["thread_id"]);
  };
  await abandon();
  const isCollected = () => {
    collectGarbage();
    return run!.deref() === undefined;
  };
  await expect.poll(isCollected, { timeout: 100_000 }).toBe(true);
});

it("covers an application that loads LangGraph with require", async () => {
  const { StateGraph, MessagesAnnotation } = createRequire(import.meta.url)("@langchain/langgraph");
  store = new StatehouseStore(client);
  const builder = new StateGraph(MessagesAnnotation).addNode("node", doing("a"));
  await compile(builder.addEdge(START, "node")).invoke({ messages: [] }, thread());
  expect(await readers("a")).toEqual(["t:node"]);
});

it("warns, and still stores items, if LangGraph's queue has no method to hook", async () => {
  const queue: any = AsyncBatchedStore.prototype;
  const { enqueueOperation } = queue;
  delete queue.enqueueOperation;
  vi.resetModules();
  const reloaded = await import("../../src/langgraph/index.js").finally(() =>
    Object.assign(queue, { enqueueOperation }),
  );
  warn.mockImplementationOnce(() => {});
  const options = { namespace: client.namespace, token: gateway.token };
  await new reloaded.StatehouseStore(gateway.url, options).put(POLICY, "note", { text: "kept" });
  expect(warn.mock.calls).toEqual([[expect.stringContaining("unknown store queue")]]);
  warn.mockClear();
  expect((await store.get(POLICY, "note"))?.value).toEqual({ text: "kept" });
});

it("warns once if LangGraph's queue bypasses the hook", async () => {
  const queue: any = new AsyncBatchedStore(store);
  const enqueue = queue.enqueueOperation.bind(queue);
  queue.enqueueOperation = (operation: object) => {
    const result = enqueue(operation);
    for (const entry of queue.queue.values()) entry.operation = { ...entry.operation };
    return result;
  };
  warn.mockImplementationOnce(() => {});
  queue.start();
  for (const key of "ab") expect(await queue.get(POLICY, key)).toMatchObject({ key });
  await queue.stop();
  expect(warn.mock.calls).toEqual([[expect.stringContaining("another copy")]]);
  warn.mockClear();
});
