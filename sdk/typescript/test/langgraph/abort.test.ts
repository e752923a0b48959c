/** A run is aborted at each of its steps and continued at once. `MemorySaver` is the reference. */
import { setImmediate, setTimeout } from "node:timers/promises";
import {
  type BaseCheckpointSaver,
  MemorySaver,
  MessagesAnnotation,
  START,
  StateGraph,
} from "@langchain/langgraph";
import { expect, test } from "vitest";
import { StatehouseSaver } from "../../src/langgraph/index.js";
import { connect } from "../helpers.js";

type Durability = "async" | "sync" | "exit";

const THREAD = { configurable: { thread_id: "t" } };
const NODES = ["plan", "check", "left", "right", "reserve", "charge", "mail", "log", "answer"];
const QUESTION = { messages: ["refund"] };

/** Return a generator of numbers from 0 to 1: Park and Miller's. */
function seeded(seed: number): () => number {
  let state = seed;
  return () => {
    state = (state * 48271) % 2147483647;
    return state / 2147483647;
  };
}

/** Return a client whose requests are late by up to 3 ms, so that checkpoints queue up. */
function slowClient(random: () => number, namespace: string = crypto.randomUUID()) {
  return connect({
    namespace,
    fetch: (url, init) => setTimeout(3 * random()).then(() => fetch(url, init)),
  });
}

/** A graph with parallel nodes and subgraphs. The node `abortAt` presses stop on its first run. */
class Shop {
  readonly runs: Record<string, number> = {};
  readonly stop = new AbortController();

  constructor(readonly abortAt?: string) {}

  graph(checkpointer: BaseCheckpointSaver) {
    const pair = (first: string, second: string) =>
      new StateGraph(MessagesAnnotation)
        .addSequence([this.#node(first), this.#node(second)])
        .addEdge(START, first)
        .compile();
    const notify = pair("mail", "log");
    return new StateGraph(MessagesAnnotation)
      .addNode(["plan", "check", "left", "right", "answer"].map((name) => this.#node(name)))
      .addNode("pay", pair("reserve", "charge"))
      .addNode("notify", (state) => notify.invoke(state)) // It is not given the run's signal.
      .addEdge(START, "plan")
      .addEdge("plan", "check")
      .addEdge("check", "left")
      .addEdge("check", "right")
      .addEdge(["left", "right"], "pay")
      .addEdge("pay", "notify")
      .addEdge("notify", "answer")
      .compile({ checkpointer });
  }

  async abortedRun(checkpointer: BaseCheckpointSaver, durability: Durability): Promise<void> {
    const options = { ...THREAD, durability, signal: this.stop.signal };
    await expect(this.graph(checkpointer).invoke(QUESTION, options)).rejects.toThrow(/abort/i);
  }

  async continue(checkpointer: BaseCheckpointSaver, input: typeof QUESTION | null) {
    const graph = this.graph(checkpointer);
    await graph.invoke(input, THREAD);
    const { values } = await graph.getState(THREAD);
    const messages = values.messages.map(({ content }: { content: string }) => content);
    return { messages, runs: this.runs };
  }

  #node(name: string): [string, () => Promise<typeof MessagesAnnotation.Update>] {
    const run = async () => {
      this.runs[name] = (this.runs[name] ?? 0) + 1;
      if (name === this.abortAt && !this.stop.signal.aborted) {
        await setImmediate(); // A parallel node finishes first.
        this.stop.abort();
        await new Promise(() => {});
      }
      return { messages: [{ role: "ai", content: `${name} ${this.runs[name]}` }] };
    };
    return [name, run];
  }
}

async function reference(abortAt: string, durability: Durability, input: typeof QUESTION | null) {
  const [shop, saver] = [new Shop(abortAt), new MemorySaver()];
  await shop.abortedRun(saver, durability);
  await setImmediate();
  return shop.continue(saver, input);
}

test.each([
  ["resumed", "async", null, 1],
  ["sent a message", "async", { messages: ["thanks"] }, 2],
  ["resumed", "sync", null, 3],
  ["sent a message", "exit", { messages: ["thanks"] }, 4],
] as [string, Durability, typeof QUESTION | null, number][])(
  "a thread that is %s right after an abort has every finished step (durability %s)",
  async (_, durability, input, seed) => {
    const random = seeded(seed);
    for (const node of NODES) {
      const [shop, saver] = [new Shop(node), new StatehouseSaver(slowClient(random))];
      await shop.abortedRun(saver, durability);
      const outcome = await shop.continue(saver, input);
      expect(outcome, `aborted at ${node}`).toEqual(await reference(node, durability, input));
    }
  },
);

const CLOSINGS: Record<string, (saver: StatehouseSaver) => Promise<void>> = {
  "the saver": (saver) => saver.close(),
  "the saver and then its client": (saver) => saver.close().then(() => saver.client.close()),
  "only the client": (saver) => saver.client.close(),
};

test.each(Object.entries(CLOSINGS))("closing %s stores an aborted run", async (_, close) => {
  const random = seeded(5);
  for (const node of ["right", "charge"]) {
    const [shop, saver] = [new Shop(node), new StatehouseSaver(slowClient(random))];
    await shop.abortedRun(saver, "async");
    await close(saver);
    const successor = new StatehouseSaver(connect({ namespace: saver.client.namespace }));
    expect(await shop.continue(successor, null)).toEqual(await reference(node, "async", null));
  }
});

test("a new thread that is deleted right after an abort stays deleted", async () => {
  // The first checkpoint is late, so the deletion would find no thread.
  const delayPuts = async (url: string, init: RequestInit) => {
    if (url.includes("checkpoints/put")) await setTimeout(50);
    return fetch(url, init);
  };
  const saver = new StatehouseSaver(connect({ fetch: delayPuts }));
  await new Shop("check").abortedRun(saver, "async");
  await saver.deleteThread("t");
  expect(await saver.getTuple(THREAD)).toBeUndefined();
});

test("a run that is aborted while it loads its thread can be resumed at once", async () => {
  const shop = new Shop();
  const fetchAndStop = (url: string, init: RequestInit) => {
    if (shop.stop.signal.aborted) return fetch(url, init);
    shop.stop.abort();
    return setTimeout(100).then(() => fetch(url, init));
  };
  const saver = new StatehouseSaver(connect({ fetch: fetchAndStop }));
  await shop.abortedRun(saver, "async");
  expect(await shop.continue(saver, null)).toEqual(
    await new Shop().continue(new MemorySaver(), QUESTION),
  );
});

test("the history of a stream that was left has the steps that it showed", async () => {
  const graph = new Shop().graph(new StatehouseSaver(slowClient(seeded(6))));
  for await (const update of await graph.stream(QUESTION, THREAD)) if ("check" in update) break;
  const { value: latest } = await graph.getStateHistory(THREAD).next();
  expect(latest.values.messages[2]?.content).toBe("check 1");
});

test("reading a thread does not wait for the checkpoints of a live run", async () => {
  let onHeld = () => {};
  let release = () => {};
  const held = new Promise<void>((resolve) => {
    onHeld = resolve;
  });
  const released = new Promise<void>((resolve) => {
    release = resolve;
  });
  const holdPuts = async (url: string, init: RequestInit) => {
    if (url.endsWith("checkpoints/put")) {
      onHeld();
      await released;
    }
    return fetch(url, init);
  };
  const saver = new StatehouseSaver(connect({ fetch: holdPuts }));
  const run = new Shop().graph(saver).invoke(QUESTION, THREAD);
  await held;
  expect(await saver.getTuple(THREAD)).toBeUndefined();
  release();
  expect((await run).messages).toHaveLength(NODES.length + 1);
});
