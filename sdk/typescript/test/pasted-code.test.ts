/** The code that the console offers for pasting decides nothing and repeats nothing. */
import { Command, interrupt, MessagesAnnotation, START, StateGraph } from "@langchain/langgraph";
import { generateText, type ModelMessage, tool } from "ai";
import { expect, test, vi } from "vitest";
import { z } from "zod";
import { Chat, type Statehouse } from "../src/index.js";
import { StatehouseSaver } from "../src/langgraph/index.js";
import { model, script } from "./ai-sdk/application.js";
import { connect, gateway, python } from "./helpers.js";

const CONFIG = { configurable: { thread_id: "t" } };
const AsyncFunction = (async () => {}).constructor as FunctionConstructor;

async function run(code: string, names: Record<string, unknown>): Promise<void> {
  await new AsyncFunction(...Object.keys(names), code)(...Object.values(names));
}

async function codeOf(client: Statehouse, statements: string[]): Promise<string> {
  const program = `
import sys
from statehouse import Statehouse, conversations
from statehouse.conversations._threads.overview import inbox_cards
with Statehouse(sys.argv[1], namespace=sys.argv[2]) as db:
    ${statements.join("\n    ")}`;
  return python(program, gateway.directory, client.namespace);
}

const inboxCode = (client: Statehouse) =>
  codeOf(client, [
    "card = inbox_cards(db, conversations.find_threads(db), db.head().commit_ts)[0]",
    "print(card.stop.code)",
  ]);

const forkCode = (client: Statehouse, step = -1) =>
  codeOf(client, [
    `step = conversations.read(db, "t").steps[${step}]`,
    'print(conversations.fork(db, "t", step, "trial").code)',
  ]);

function shop(client: Statehouse, approve: () => unknown, interruptBefore: "pay"[] = []) {
  const paid: number[] = [];
  const graph = new StateGraph(MessagesAnnotation)
    .addNode("plan", () => ({ messages: ["I will refund you."] }))
    .addNode("pay", () => {
      if (approve()) paid.push(80);
      return { messages: ["Done."] };
    })
    .addEdge(START, "plan")
    .addEdge("plan", "pay")
    .compile({ checkpointer: new StatehouseSaver(client), interruptBefore });
  return { graph, paid };
}

/** Run the code unchanged, then with the decision, and then again. It must pay once. */
async function expectOnePayment(code: string, names: object, decision: object, paid: number[]) {
  await expect(run(code, { ...names })).rejects.toThrow(ReferenceError);
  expect(paid).toEqual([]);
  await run(code, { ...names, ...decision });
  await expect(run(code, { ...names, ...decision })).rejects.toThrow("has changed since");
  expect(paid).toEqual([80]);
}

test.each([
  ["the inbox", inboxCode],
  ["a fork", forkCode],
])("the code of %s answers an interrupt only if told, and once", async (_, codeFor) => {
  const client = connect();
  const { graph, paid } = shop(client, () => interrupt("Refund 80 euros?"));
  await graph.invoke({ messages: ["Refund me"] }, CONFIG);
  await expectOnePayment(await codeFor(client), { graph, Command }, { answer: true }, paid);
});

test("the code of a fork passes a breakpoint only if told, and once", async () => {
  const client = connect();
  const { graph, paid } = shop(client, () => true, ["pay"]);
  await graph.invoke({ messages: ["Refund me"] }, CONFIG);
  await expectOnePayment(await forkCode(client, 1), { graph }, { mayContinue: true }, paid);
});

test("the code of the inbox approves a chat's tool only if told, and once", async () => {
  const client = connect();
  const paid: number[] = [];
  const execute = async () => paid.push(80);
  const tools = { refund: tool({ inputSchema: z.object({}), needsApproval: true, execute }) };
  script.splice(0, Infinity, { tool: "refund" }, "Done");
  const chat = new Chat<ModelMessage>("ben", client);
  const turn = chat.turn();
  await turn.append([{ role: "user", content: "Refund me" }]);
  await generateText({ model, tools, messages: await chat.messages(), ...turn.hooks });
  await turn.finish();

  const names = { Chat, client, generateText, model, tools };
  await expectOnePayment(await inboxCode(client), names, { isApproved: true }, paid);
});

test("the code of the inbox stores nothing in a chat once it has lost its lease", async () => {
  const client = connect();
  const execute = () => codeOf(client, ['db.leases.revoke("chat/ben", ".statehouse/resume")']);
  const tools = { refund: tool({ inputSchema: z.object({}), needsApproval: true, execute }) };
  script.splice(0, Infinity, { tool: "refund" }, "Done");
  const chat = new Chat<ModelMessage>("ben", client);
  const turn = chat.turn();
  await turn.append([{ role: "user", content: "Refund me" }]);
  await generateText({ model, tools, messages: await chat.messages(), ...turn.hooks });
  await turn.finish();

  const names = { Chat, client, generateText, model, tools, isApproved: true };
  await expect(run(await inboxCode(client), names)).rejects.toMatchObject({ reason: "LeaseLost" });
  expect(JSON.stringify(await chat.messages())).not.toContain("Done");
});

test.each([
  ["the inbox", inboxCode],
  ["a fork", forkCode],
])("the code of %s refuses a second person while the first one pays", async (_, codeFor) => {
  const client = connect();
  const paid: number[] = [];
  let second: unknown;
  const graph = new StateGraph(MessagesAnnotation)
    .addNode("pay", async () => {
      interrupt("Refund 80 euros?");
      if (paid.push(80) === 1) second = await run(code, names).catch((error) => error);
      return { messages: ["Done."] };
    })
    .addEdge(START, "pay")
    .compile({ checkpointer: new StatehouseSaver(client) });
  await graph.invoke({ messages: ["Refund me"] }, CONFIG);
  const code: string = await codeFor(client);
  const names: Record<string, unknown> = { graph, Command, answer: true };
  await run(code, names);
  expect(second).toMatchObject({ reason: "LeaseHeld" });
  expect(paid).toEqual([80]);
});

test("a lease is renewed while its function runs, and reports its loss", async () => {
  const client = connect();
  const call = vi.spyOn(client.transport, "call");
  vi.useFakeTimers({ toFake: ["setInterval", "clearInterval"] });
  try {
    const held = client.lease("t", "resume", async () => {
      vi.advanceTimersToNextTimer();
      expect(call.mock.lastCall?.[1]).toMatchObject({ operations: [{ op: "renew_lease" }] });
      await call.mock.results.at(-1)?.value;
      await codeOf(client, ['db.leases.revoke("t", "resume")']);
    });
    await expect(held).rejects.toThrow("had expired or been revoked");
    expect(vi.getTimerCount()).toBe(0);
  } finally {
    vi.useRealTimers();
  }
});
