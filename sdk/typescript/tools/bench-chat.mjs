// The application of `scripts/bench.py typescript`: a one-node chat on the built package.
// Its argument says where to connect. It answers each line of input with a line of JSON.
import { createInterface } from "node:readline";
import { AIMessage, HumanMessage } from "@langchain/core/messages";
import { MessagesAnnotation, START, StateGraph } from "@langchain/langgraph";
import { PostgresSaver } from "@langchain/langgraph-checkpoint-postgres";
import { StatehouseSaver } from "@statehouse/client/langgraph";
import pg from "pg";

const { gateway, postgresql } = JSON.parse(process.argv[2]);
// PostgreSQL would otherwise pay for new connections after the other system's sample.
const pool = postgresql && new pg.Pool({ ...postgresql, idleTimeoutMillis: 0 });
if (pool) await new PostgresSaver(pool, undefined, { schema: "typescript" }).setup();

let nextAnswer;

function graphWithNewSaver() {
  const checkpointer = pool
    ? new PostgresSaver(pool, undefined, { schema: "typescript" })
    : new StatehouseSaver(gateway.url, { token: gateway.token });
  return new StateGraph(MessagesAnnotation)
    .addNode("answer", () => ({ messages: [new AIMessage(nextAnswer)] }))
    .addEdge(START, "answer")
    .compile({ checkpointer });
}

const graph = graphWithNewSaver();
const commands = {
  async turn(thread_id, question, answer) {
    nextAnswer = answer;
    const input = { messages: [new HumanMessage(question)] };
    return (await graph.invoke(input, { configurable: { thread_id } })).messages.length;
  },
  async read(thread_id) {
    const { values } = await graphWithNewSaver().getState({ configurable: { thread_id } });
    return values.messages.map(({ content }) => content);
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const [name, ...args] = JSON.parse(line);
  console.log(JSON.stringify(await commands[name](...args)));
}
await pool?.end();
