/** A run whose thread is erased writes nothing more. */
import { Annotation, getStore, START, StateGraph } from "@langchain/langgraph";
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

it.each(["memory", "thread"])("does not store an erased memory in a %s", async (target) => {
  const client = connect();
  const store = new StatehouseStore(client);
  for (const user of ["u1", "u2"]) await store.put(["memories", user], "note", { user });
  const graph = graphOf(client, async ({ log: [erasedUser] }) => {
    const item = await getStore()?.get(["memories", "u1"], "note");
    await client.erase("store/memories", { prefix: `${erasedUser}/`, reason: "test" });
    if (target === "memory") await getStore()?.put(["memories", "u1"], "copy", item?.value ?? {});
  });
  const run = (user: string) =>
    graph.invoke({ log: [user] }, { configurable: { thread_id: user }, durability: "exit" });

  expect(await run("u2")).toEqual({ log: ["u2", "done"] });
  await expect(run("u1")).rejects.toThrow(ThreadDeletedError);
  expect(await store.search(["memories"])).toEqual([]);
  expect(await client.keys("u1").toArray()).toEqual([]);
});

it.each(["chat/ben", "notes"])("fences a step by its first read, if %s goes", async (agent) => {
  const client = connect();
  await new Chat("ben", client).append([{ role: "user", content: "secret" }]);
  await client.put("notes", "ben", "secret");
  const step = new Chat("ben", client).step();
  step.append([{ role: "assistant", content: await step.get("notes", "ben") }]);
  if (agent === "notes") await client.erase(agent, { key: "ben", reason: "test" });
  else await new Chat("ben", client, { eraseOnDelete: true }).delete();
  await expect(step.commit()).rejects.toThrow(ThreadDeletedError);
});
