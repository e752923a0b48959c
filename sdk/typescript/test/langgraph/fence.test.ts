/** Deleting a thread stops the writes to it. Erasing it also stops those made on its behalf. */
import { RunnableLambda } from "@langchain/core/runnables";
import { Annotation, getStore, interrupt, START, StateGraph } from "@langchain/langgraph";
import { expect, it } from "vitest";
import { Chat, type Statehouse, ThreadDeletedError } from "../../src/index.js";
import { StatehouseSaver, StatehouseStore } from "../../src/langgraph/index.js";
import { connect } from "../helpers.js";

const Log = Annotation.Root({
  log: Annotation<string[]>({ reducer: (a, b) => a.concat(b), default: () => [] }),
});

it.each(["sync", "async", "exit"] as const)("with durability %s", async (durability) => {
  const client = connect();
  const store = new StatehouseStore(client);
  const checkpointer = new StatehouseSaver(client);
  const inner = new StateGraph(Log)
    .addNode("remember", async ({ log }) => {
      await getStore()?.put(["memories"], log.at(-1) ?? "", { first: log[0] });
      return {};
    })
    .addEdge(START, "remember")
    .compile();
  const graph = new StateGraph(Log)
    .addNode("answer", async (state) => {
      if (state.log.at(-1) === "forget") {
        await new StatehouseSaver(client, { eraseOnDelete: true }).deleteThread("t");
        await expect(getStore()?.put(["memories"], "late", state)).rejects.toThrow(
          ThreadDeletedError,
        );
      }
      await inner.invoke(state);
      return { log: [`you said ${state.log[0]}`] };
    })
    .addEdge(START, "answer")
    .compile({ checkpointer, store });
  const config = { configurable: { thread_id: "t" }, durability };

  await graph.invoke({ log: ["secret"] }, config);
  await expect(graph.invoke({ log: ["forget"] }, config)).rejects.toThrow(ThreadDeletedError);
  expect(await client.keys("t").toArray()).toEqual([]);
  expect((await store.search(["memories"])).map(({ key }) => key)).toEqual(["secret"]);
  expect(await graph.invoke({ log: ["hello"] }, config)).toEqual({
    log: ["hello", "you said hello"],
  });
});

const DURABILITIES = ["sync", "async", "exit"] as const;

/** A graph of one node, with a saver and a store of its own. */
function graphOf(client: Statehouse, node: (state: typeof Log.State) => Promise<unknown>) {
  return new StateGraph(Log)
    .addNode("node", async (state) => {
      await node(state);
      return { log: ["done"] };
    })
    .addEdge(START, "node")
    .compile({ checkpointer: new StatehouseSaver(client), store: new StatehouseStore(client) });
}

function erase(client: Statehouse, thread: string): Promise<void> {
  return new StatehouseSaver(client, { eraseOnDelete: true }).deleteThread(thread);
}

it.each(DURABILITIES)("does not start from an erased checkpoint (%s)", async (durability) => {
  const client = connect();
  const started: string[][] = [];
  const graph = graphOf(client, async ({ log }) => started.push(log));
  const config = { configurable: { thread_id: "t" } };
  await graph.invoke({ log: ["secret"] }, config);
  const snapshot = await graph.getState(config);
  await erase(client, "t");

  expect((await graph.getState(snapshot.config)).values).toEqual({});
  const run = graph.invoke(snapshot.values, { ...snapshot.config, durability });
  await expect(run).rejects.toThrow(ThreadDeletedError);
  expect(started).toEqual([["secret"]]);
  expect(await client.keys("t").toArray()).toEqual([]);
});

it.each(DURABILITIES)("fences a subagent with its own thread (%s)", async (durability) => {
  const client = connect();
  const helper = graphOf(client, async ({ log }) => {
    await getStore()?.put(["memories"], log.at(-1) ?? "", { log });
  });
  const delegate = (thread_id: string, log: string[]) =>
    helper.invoke({ log: [...log, thread_id] }, { configurable: { thread_id }, durability });
  let startWorker = () => {};
  let worker: Promise<unknown> | undefined;
  const graph = graphOf(client, async ({ log }) => {
    if (log.at(-1) === "secret") {
      const signal = new Promise<void>((resolve) => {
        startWorker = resolve;
      });
      worker = signal.then(() => delegate("worker", []));
      return delegate("before", log);
    }
    await erase(client, "t");
    return delegate("after", log);
  });
  const config = { configurable: { thread_id: "t" }, durability };

  await graph.invoke({ log: ["secret"] }, config);
  await expect(graph.invoke({ log: ["forget"] }, config)).rejects.toThrow(ThreadDeletedError);
  expect(await client.keys("after").toArray()).toEqual([]);
  startWorker();
  await worker;
  const memories = await new StatehouseStore(client).search(["memories"]);
  expect(memories.map(({ key }) => key).sort()).toEqual(["before", "worker"]);
});

it("goes on after a memory that it has read is erased", async () => {
  const client = connect();
  await new StatehouseStore(client).put(["cases"], "17", { text: "another customer's" });
  const graph = graphOf(client, async () => {
    await getStore()?.get(["cases"], "17");
    await client.erase("store/cases", { everything: true, reason: "test" });
  });
  const config = { configurable: { thread_id: "t" } };
  await graph.invoke({ log: [] }, config);
  expect((await graph.getState(config)).values).toEqual({ log: ["done"] });
});

it("keeps the memories and the subagent of a run whose chat is cleared", async () => {
  const client = connect();
  const refund = graphOf(client, async () => getStore()?.put(["refunds"], "1043", {}));
  const refundConfig = { configurable: { thread_id: "refund" }, durability: "sync" as const };
  const graph = graphOf(client, async () => {
    await new StatehouseSaver(client).deleteThread("t");
    await refund.invoke({ log: [] }, refundConfig);
  });
  const config = { configurable: { thread_id: "t" }, durability: "exit" as const };
  await graphOf(client, async () => {}).invoke({ log: [] }, config);
  await expect(graph.invoke({ log: [] }, config)).rejects.toThrow(ThreadDeletedError);
  expect(await client.keys("t").toArray()).toEqual([]);
  expect(await client.keys("refund").toArray()).not.toEqual([]);
  expect(await new StatehouseStore(client).search(["refunds"])).toHaveLength(1);
});

const ENDS = ["returned", "failed", "was interrupted"];

it.each(ENDS.flatMap((end) => DURABILITIES.map((durability) => [end, durability] as const)))(
  "stops a worker only for the erased customer, after its node %s (%s)",
  async (end, durability) => {
    const client = connect();
    const store = new StatehouseStore(client);
    let start = () => {};
    let worker: Promise<void> | undefined;
    const graph = graphOf(client, async () => {
      worker = new Promise<void>((resolve) => {
        start = resolve;
      }).then(async () => {
        await expect(store.put(["memories", "u1"], "note", {})).rejects.toThrow(ThreadDeletedError);
        await store.put(["memories", "u12"], "note", {});
      });
      if (end === "failed") throw new Error("no model");
      if (end === "was interrupted") interrupt("May I?");
    });
    const configurable = { thread_id: "t", user_id: "u1" };
    const run = graph.invoke({ log: [] }, { configurable, durability });
    await (end === "failed" ? expect(run).rejects.toThrow("no model") : run);
    await erase(client, "t");
    start();
    await worker;
    expect(await store.listNamespaces()).toEqual([["memories", "u12"]]);
  },
);

it("stops a later job that names an erased thread, but not a deleted one", async () => {
  const client = connect();
  const store = new StatehouseStore(client);
  const config = { configurable: { thread_id: "t", user_id: "u1" } };
  const job = RunnableLambda.from((key: string) => store.put(["memories", "u1"], key, {}));
  await graphOf(client, async () => {}).invoke({ log: ["secret"] }, config);
  await new StatehouseSaver(client).deleteThread("t");
  await job.invoke("deleted", config);
  await erase(client, "t");
  await expect(job.invoke("erased", config)).rejects.toThrow(ThreadDeletedError);
  expect((await store.search(["memories"])).map(({ key }) => key)).toEqual(["deleted"]);
});

it("fences a step by its first read", async () => {
  const client = connect();
  await new Chat("ben", client).append([{ role: "user", content: "secret" }]);
  await client.put("notes", "ben", "secret");
  const step = new Chat("ben", client).step();
  step.append([{ role: "assistant", content: await step.get("notes", "ben") }]);
  await new Chat("ben", client, { eraseOnDelete: true }).delete();
  await expect(step.commit()).rejects.toThrow(ThreadDeletedError);
});
