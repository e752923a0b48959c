/** A checkpoint holds only its own step, although LangGraph saves it while the next one runs. */
import type { RunnableConfig } from "@langchain/core/runnables";
import { Annotation, Command, interrupt, Send, START, StateGraph } from "@langchain/langgraph";
import { describe, expect, test } from "vitest";
import { type SaverOptions, StatehouseSaver } from "../../src/langgraph/index.js";
import { connect } from "../helpers.js";

const THREAD = { configurable: { thread_id: "t" } };
const State = Annotation.Root({ cart: Annotation<string[]>(), item: Annotation<string>() });
type Values = typeof State.State;

/** Stores nothing after a run's input until it is told to. */
class LaggingSaver extends StatehouseSaver {
  release = () => {};
  readonly #released = new Promise<void>((resolve) => {
    this.release = resolve;
  });

  override async put(...parameters: Parameters<StatehouseSaver["put"]>): Promise<RunnableConfig> {
    if (parameters[2].source !== "update") await this.#released;
    return super.put(...parameters);
  }
}

function nothing() {
  return {};
}

function addQuietly({ cart }: Values) {
  cart.push("gift");
  return {};
}

describe.each<SaverOptions>([{}, { cacheBytes: 0 }])("with %j", (options) => {
  test.each(["edge", "send", "join", "deferred", "deferred join"])(
    "a replay appends once, if the node follows by %s",
    async (entry) => {
      const checkpointer = new LaggingSaver(connect(), options);
      const add = ({ cart }: Values) => {
        cart.push("pear");
        checkpointer.release();
        return { cart };
      };
      const builder = new StateGraph(State)
        .addNode("price", nothing)
        .addNode("stock", nothing)
        .addNode("add", add, { defer: entry.startsWith("deferred") })
        .addEdge(START, "price")
        .addEdge(START, "stock");
      if (entry === "send") builder.addConditionalEdges("price", (all) => new Send("add", all));
      else builder.addEdge(entry.endsWith("join") ? ["price", "stock"] : "price", "add");
      const graph = builder.compile({ checkpointer });
      await graph.updateState(THREAD, { cart: ["apple"] }, "add");

      await graph.invoke({ item: "" }, THREAD);

      const history = [];
      for await (const state of graph.getStateHistory(THREAD)) history.push(state);
      const carts = history.map(({ values }) => values.cart.join());
      expect(carts).toEqual(["apple,pear", "apple", "apple", "apple", "apple"]);
      expect((await graph.invoke(null, history[2]?.config)).cart).toEqual(["apple", "pear"]);
    },
  );

  test.each(["async", "sync", "exit"] as const)(
    "the end of a run has an edit that was not returned, under %s",
    async (durability) => {
      const graph = new StateGraph(State)
        .addNode("gift", addQuietly)
        .addNode("rare", nothing)
        .addNode("never", nothing)
        .addNode("last", nothing)
        .addEdge(START, "gift")
        .addConditionalEdges("gift", () => new Send("last", {}), ["last", "rare"])
        .addEdge(["gift", "rare"], "never")
        .compile({ checkpointer: new StatehouseSaver(connect(), options) });
      await graph.updateState(THREAD, { cart: [] }, "never");

      await graph.invoke({ item: "" }, { ...THREAD, durability });

      expect((await graph.getState(THREAD)).values.cart).toEqual(["gift"]);
    },
  );

  test.each([
    ["sync", ["gift", "pear"]],
    ["async", ["pear"]],
    ["exit", ["pear"]],
  ] as const)("an edit before an interrupt is not repeated, under %s", async (durability, cart) => {
    const graph = new StateGraph(State)
      .addNode("gift", addQuietly)
      .addNode("ask", (state) => {
        state.cart.push("pear");
        return { cart: state.cart, item: interrupt("ok?") };
      })
      .addEdge(START, "gift")
      .addEdge("gift", "ask")
      .compile({ checkpointer: new StatehouseSaver(connect(), options) });
    await graph.updateState(THREAD, { cart: [] }, "ask");

    await graph.invoke({ item: "" }, { ...THREAD, durability });

    expect((await graph.invoke(new Command({ resume: "yes" }), THREAD)).cart).toEqual(cart);
  });
});
