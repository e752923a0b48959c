/** The graph whose threads are frozen. `tests/compat/freeze.py` runs this file to write them. */
import { fileURLToPath } from "node:url";
import { AIMessage } from "@langchain/core/messages";
import {
  Annotation,
  getStore,
  interrupt,
  MessagesAnnotation,
  START,
  StateGraph,
} from "@langchain/langgraph";
import { Chat, Statehouse } from "../../src/index.js";
import { StatehouseSaver, StatehouseStore } from "../../src/langgraph/index.js";

export const NAMESPACE = "typescript";
export const THREAD = { configurable: { thread_id: "waiting" } };
export const MESSAGES = [
  { role: "user", content: "parcel is lost" },
  { role: "assistant", content: [{ type: "text", text: "refund granted" }] },
];

const State = Annotation.Root({ ...MessagesAnnotation.spec, receipt: Annotation<Uint8Array>() });

/** Offers the amount in the store, and pays it once that is approved. */
export function refundGraph(client: Statehouse) {
  return new StateGraph(State)
    .addNode("offer", async () => {
      const limit = await getStore()?.get(["policy"], "limit");
      await getStore()?.put(["orders"], "1043", { offered: limit?.value.amount });
      return {
        messages: [new AIMessage(`I offer ${limit?.value.amount}`)],
        receipt: new Uint8Array([0, 255]),
      };
    })
    .addNode("pay", () => ({ messages: [new AIMessage(`paid: ${interrupt("approve?")}`)] }))
    .addEdge(START, "offer")
    .addEdge("offer", "pay")
    .compile({ checkpointer: new StatehouseSaver(client), store: new StatehouseStore(client) });
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  const [directory = "", now = ""] = process.argv.slice(2);
  // Checkpoint ids are ordered by the clock, so those of a later run must be greater.
  const realNow = Date.now;
  const offset = Date.parse(now) - realNow();
  Date.now = () => realNow() + offset;

  const client = new Statehouse(directory, { namespace: NAMESPACE });
  await new StatehouseStore(client).put(["policy"], "limit", { amount: 80 });
  await refundGraph(client).invoke({ messages: ["parcel is lost"] }, THREAD);
  await new Chat("ben", client).append(MESSAGES);
  await client.close();
}
