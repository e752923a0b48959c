/** Gateways and leaders are killed under load. Nothing is lost or doubled, and no call fails. */
import {
  Command,
  getStore,
  interrupt,
  type LangGraphRunnableConfig,
  MessagesAnnotation,
  START,
  StateGraph,
} from "@langchain/langgraph";
import { afterAll, beforeAll, expect, it } from "vitest";
import { Chat, type ReplayEvent, type Statehouse } from "../src/index.js";
import { StatehouseSaver, StatehouseStore } from "../src/langgraph/index.js";
import { Deployment, type Kill } from "./deployment.js";

const PUT = "langgraph/checkpoints/put";
const PUT_WRITES = "langgraph/checkpoints/put_writes";

/** In each round, every thread, chat and counter takes one turn, all at once. */
const ROUNDS: (Kill | undefined)[] = [
  { victim: "gateway", call: PUT, nth: 1 }, // A checkpoint without a parent.
  { victim: "gateway", call: "commit", nth: 1 },
  { victim: "leader", call: PUT, nth: 10 },
  { victim: "gateway", call: "chats/append", nth: 1 },
  { victim: "gateway", call: PUT_WRITES, body: /__interrupt__/, nth: 1 },
  { victim: "leader", call: "commit", nth: 2 },
  { victim: "gateway", call: "langgraph/store/batch", body: /notes/, nth: 2 },
  { victim: "gateway", call: PUT, body: /"task_id"/, nth: 3 },
  { victim: "leader", call: PUT_WRITES, nth: 5 },
  { victim: "gateway", call: "commit", nth: 2 },
  { victim: "gateway", call: PUT_WRITES, body: /__resume__/, nth: 3 },
  { victim: "leader", call: "chats/append", nth: 3 },
  { victim: "gateway", call: PUT_WRITES, body: /refunds/, nth: 1 },
  { victim: "gateway", call: PUT, body: /refunds/, nth: 1 },
  { victim: "leader", call: PUT, nth: 40 },
  undefined,
];

const range = (length: number) => Array.from({ length }, (_, index) => index);
const TURNS = range(ROUNDS.length);
const THREADS = range(25).map((number) => ({
  id: `thread-${number}`,
  durability: (["async", "sync", "exit"] as const)[number % 3]!,
  usesStore: number % 5 === 0,
  interrupts: number % 5 === 1,
}));
type Thread = (typeof THREADS)[number];
const CHATS = range(3).map((number) => `chat-${number}`);
const INCREMENTS_PER_ROUND = 3;

const question = (id: string, turn: number) => `${id} asks ${turn}. `.padEnd(500, "why? ");
const answer = (asked: string) => `The answer to ${asked}`;
const messagesOf = (id: string) =>
  TURNS.flatMap((turn) => [question(id, turn), answer(question(id, turn))]);

/** One process of the application. */
class Worker {
  readonly graph;

  constructor(readonly client: Statehouse) {
    const [checkpointer, store] = [new StatehouseSaver(client), new StatehouseStore(client)];
    this.graph = new StateGraph(MessagesAnnotation)
      .addNode("answer", answerNode)
      .addEdge(START, "answer")
      .compile({ checkpointer, store });
  }

  async graphTurn({ id, durability, interrupts }: Thread, turn: number) {
    const config = { configurable: { thread_id: id }, durability };
    await this.graph.invoke({ messages: [question(id, turn)] }, config);
    if (interrupts) await this.graph.invoke(new Command({ resume: "approved" }), config);
  }

  async chatTurn(id: string, turn: number) {
    const step = new Chat(id, this.client).step();
    await step.get("policy", "refunds");
    step.put("notes", id, turn);
    const asked = question(id, turn);
    step.append([
      { role: "user", content: asked },
      { role: "assistant", content: answer(asked) },
    ]);
    await step.commit();
  }

  increment() {
    return this.client.transact(async (tx) => {
      tx.put("counter", "count", ((await tx.get<number>("counter", "count")) ?? 0) + 1);
    });
  }
}

async function answerNode(state: typeof MessagesAnnotation.State, config: LangGraphRunnableConfig) {
  const thread = THREADS.find(({ id }) => id === config.configurable!.thread_id)!;
  if (thread.interrupts) interrupt("approve?");
  if (thread.usesStore) {
    await getStore()!.get(["policy"], "refunds");
    await getStore()!.put(["notes"], thread.id, { messages: state.messages.length });
  }
  return { messages: [{ role: "assistant", content: answer(state.messages.at(-1)!.text) }] };
}

let deployment: Deployment;
let client: Statehouse;
let events: ReplayEvent[];
let firstTerm: number;

beforeAll(async () => {
  deployment = new Deployment();
  await deployment.heal();
  firstTerm = deployment.cluster.term;
  const lasting = new Worker(deployment.connect(0));
  await lasting.client.put("policy", "refunds", "within 30 days");
  await new StatehouseStore(lasting.client).put(["policy"], "refunds", { days: 30 });
  for (const [turn, kill] of ROUNDS.entries()) {
    // Both gateways are in use, and threads move between workers, so caches go out of date.
    const workers = [lasting, new Worker(deployment.connect(turn % 2))];
    const worker = (number: number) => workers[(number + Math.floor(turn / 3)) % 2]!;
    deployment.plan(kill);
    await Promise.all([
      ...THREADS.map((thread, number) => worker(number).graphTurn(thread, turn)),
      ...CHATS.map((id, number) => worker(number).chatTurn(id, turn)),
      ...range(INCREMENTS_PER_ROUND).map((number) => worker(number).increment()),
    ]);
    await deployment.heal();
  }
  client = deployment.connect(0);
  events = await client.replay("").toArray();
}, 900_000);

afterAll(() => deployment.stop());

/** Return every write to an agent's keys with this prefix, in commit order. */
function writesTo(agentId: string, prefix: string) {
  return events.flatMap((event) =>
    event.operations.filter(
      (write) => (write.agentId ?? event.agentId) === agentId && write.key?.startsWith(prefix),
    ),
  );
}

async function readersOf(agentId: string, key: string) {
  const { readers } = await client.impact(agentId, key);
  return readers.map((reader) => reader.agentId).sort();
}

it("takes 400 turns under 10 gateway kills and 5 leader kills", () => {
  expect(THREADS.length * TURNS.length).toBe(400);
  expect(deployment.kills).toEqual({ gateway: 10, leader: 5 });
  expect(deployment.cluster.term).toBeGreaterThanOrEqual(firstTerm + 5);
});

it("leaves every message in its thread once", async () => {
  const { graph } = new Worker(client);
  for (const { id } of THREADS) {
    const { values, next } = await graph.getState({ configurable: { thread_id: id } });
    expect(values.messages.map((message: any) => message.text)).toEqual(messagesOf(id));
    expect(next).toEqual([]);
  }
});

it("commits every checkpoint once, in one chain", () => {
  for (const { id, durability, interrupts } of THREADS) {
    const records = writesTo(id, "langgraph/checkpoint/").map(({ value }) => value as any);
    // A turn has three steps. On exit, only the one at which a run stops is stored.
    const stored = durability !== "exit" ? [-1, 0, 1] : interrupts ? [0, 1] : [1];
    const steps = TURNS.flatMap((turn) => stored.map((step) => 3 * turn + step));
    const ids = records.map((record) => record.id);
    expect
      .soft(
        records.map(({ metadata }) => metadata.step),
        id,
      )
      .toEqual(steps);
    expect
      .soft(
        records.map(({ parent }) => parent),
        id,
      )
      .toEqual([null, ...ids.slice(0, -1)]);
  }
});

it("commits every task's result and every interrupt once", () => {
  for (const { id, durability, interrupts } of THREADS) {
    const keys = writesTo(id, "langgraph/write/").map(({ key }) => key!);
    expect.soft(keys, id).toEqual([...new Set(keys)]);
    const stops = keys.filter((key) => key.endsWith("/-3"));
    expect.soft(stops, id).toHaveLength(interrupts ? TURNS.length : 0);
    const results = keys.filter((key) => key.includes("/+"));
    if (durability !== "exit") expect.soft(results, id).toHaveLength(2 * TURNS.length);
  }
});

it("records every write and every read of the store once", async () => {
  const ids = THREADS.filter(({ usesStore }) => usesStore).map(({ id }) => id);
  for (const id of ids) {
    const writes = writesTo("store/notes", ":").filter(({ key }) => key === `:${id}`);
    expect.soft(writes, id).toHaveLength(TURNS.length);
  }
  const readers = ids.flatMap((id) => TURNS.map(() => id));
  expect(await readersOf("store/policy", ":refunds")).toEqual(readers.sort());
});

it("commits every step of a chat once", async () => {
  for (const id of CHATS) {
    const messages = await new Chat(id, client).messages();
    expect(messages.map(({ content }) => content)).toEqual(messagesOf(id));
    expect(writesTo("notes", id).map(({ value }) => value)).toEqual(TURNS);
  }
  const readers = CHATS.flatMap((id) => TURNS.map(() => `chat/${id}`));
  expect(await readersOf("policy", "refunds")).toEqual(readers);
});

it("commits every increment once", () => {
  const counts = range(INCREMENTS_PER_ROUND * TURNS.length).map((before) => before + 1);
  expect(writesTo("counter", "count").map(({ value }) => value)).toEqual(counts);
});
