/** A run whose thread is erased writes nothing more. */
import { Annotation, getStore, START, StateGraph } from "@langchain/langgraph";
import { expect, it } from "vitest";
import { ThreadDeletedError } from "../../src/index.js";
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
