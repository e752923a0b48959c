import { generateText, type ModelMessage, stepCountIs, streamText, tool } from "ai";
import { beforeEach, describe, expect, onTestFinished, test, vi } from "vitest";
import { z } from "zod";
import { Chat, type ChatTurn, Statehouse, ThreadDeletedError } from "../../src/index.js";
import { connect, gate, startGateway } from "../helpers.js";
import { held, model, prompts, script } from "./application.js";

const call = (key: string) => ({ tool: "copy", input: { key }, id: key });

beforeEach(() => {
  script.splice(0, Infinity, [call("a"), call("b")], call("c"), "Done");
});

/** Return all messages that a call has produced, as either version reports them. */
async function messagesOf(result: any): Promise<ModelMessage[]> {
  return (await result.responseMessages) ?? (await result.response).messages;
}

function optionsFor(turn: ChatTurn) {
  const copy = tool({
    inputSchema: z.object({ key: z.string() }),
    execute: async ({ key }) => {
      turn.put("copies", key, (await turn.get("originals", key)) ?? null);
      return "copied";
    },
  });
  return { model, prompt: "Copy", tools: { copy }, stopWhen: stepCountIs(5), ...turn.hooks };
}

test("a turn makes one commit for its question, and one for each step", async () => {
  // Only a cluster of its own shows the commits that write nothing.
  const { url, token, stop } = await startGateway();
  onTestFinished(stop);
  const client = new Statehouse(url, { token });
  const head = async () => (await client.getState("any", "key")).servedAt;
  const before = await head();
  const turn = new Chat<ModelMessage>("ben", client).turn();
  await turn.append([{ role: "user", content: "Copy" }]);
  const { steps } = await generateText(optionsFor(turn));
  await turn.finish();

  expect(steps).toHaveLength(3);
  expect((await head()) - before).toBe(4);
});

describe.each<[string, (options: any) => Promise<ModelMessage[]>]>([
  ["generateText", async (options) => messagesOf(await generateText(options))],
  [
    "streamText",
    async (options) => {
      const result = streamText({ ...options, onError() {} });
      await result.consumeStream();
      return messagesOf(result);
    },
  ],
])("a turn of %s", (_, generate) => {
  test("stores nothing after a tool has erased its chat", async () => {
    const client = connect();
    const chat = new Chat<ModelMessage>("ben", client, { eraseOnDelete: true });
    const turn = chat.turn({ onError() {} });
    const execute = async () => {
      await chat.delete();
      turn.put("memories", "ben", "secret");
      return "deleted";
    };
    const tools = { forget: tool({ inputSchema: z.object({}), execute }) };
    script.splice(0, Infinity, { tool: "forget" }, "You said secret");
    await turn.append([{ role: "user", content: "secret" }]);
    const messages = await chat.messages();
    await generate({ model, tools, messages, stopWhen: stepCountIs(5), ...turn.hooks }).catch(
      () => {},
    );

    await expect(turn.finish()).rejects.toThrow(ThreadDeletedError);
    expect(await chat.messages()).toEqual([]);
    expect(await client.get("memories", "ben")).toBeUndefined();
  });

  test.each([
    ["answers", []],
    ["fails at first", [new Error("overloaded")]],
  ])("stores an approved tool once, before a model that %s", async (_, failures) => {
    const client = connect();
    const chat = new Chat<ModelMessage>("ben", client);
    let payments = 0;
    const run = async (input: ModelMessage[]) => {
      const turn = chat.turn();
      const execute = () => {
        turn.put("refunds", "1043", ++payments);
        return "paid";
      };
      const tools = { refund: tool({ inputSchema: z.object({}), needsApproval: true, execute }) };
      await turn.append(input);
      const options = { model, tools, messages: await chat.messages(), ...turn.hooks };
      await generate(options).then(
        () => turn.finish(),
        () => {},
      );
    };
    const answer = async () => `Refund ${await client.get("refunds", "1043")} is stored`;
    script.splice(0, Infinity, { tool: "refund" }, ...failures, answer);
    await run([{ role: "user", content: "Refund?" }]);
    const { approvalId } = (await chat.messages())[1]!.content[1] as any;
    const response = { type: "tool-approval-response", approvalId, approved: true } as const;
    await run([{ role: "tool", content: [response] }]);
    if (failures.length > 0) await run([]);

    expect(payments).toBe(1);
    expect(prompts.at(-1)).toEqual(["Refund?", "call refund", "refund: paid"]);
    expect((await chat.messages()).slice(3)).toMatchObject([
      { role: "tool", content: [{ output: { value: "paid" } }] },
      { role: "assistant", content: [{ text: "Refund 1 is stored" }] },
    ]);
  });

  test("stores a tool that finishes after an abort", async () => {
    const client = connect();
    const controller = new AbortController();
    const chat = new Chat<ModelMessage>("ben", client);
    const turn = chat.turn({ signal: controller.signal });
    const execute = async () => {
      controller.abort(new Error("the customer left"));
      turn.put("stock", "sold", (await turn.get<number>("stock", "sold")) ?? 1);
      return "sold";
    };
    script.splice(0, Infinity, call("a"));
    const tools = { copy: tool({ inputSchema: z.object({}), execute }) };
    await generate({ ...optionsFor(turn), tools }).catch(() => {});
    await turn.finish().catch((error) => expect(error.message).toBe("the customer left"));
    expect(await client.get("stock", "sold")).toBe(1);
    expect(await chat.messages()).toMatchObject([
      { role: "assistant", content: [{ type: "tool-call", toolCallId: "a" }] },
      { role: "tool", content: [{ toolCallId: "a", output: { type: "text", value: "sold" } }] },
    ]);
  });

  test("stores each message once, with the reads and writes of its step", async () => {
    const client = connect();
    await client.transact((tx) => ["a", "b", "c"].map((key) => tx.put("originals", key, key)));
    const chat = new Chat<ModelMessage>("ben", client);
    const turn = chat.turn({ after: "" });
    const messages = await generate(optionsFor(turn));
    await turn.finish();

    expect(messages).toHaveLength(5);
    expect(await chat.messages()).toEqual(messages);
    const commits = await client.replay("chat/ben", { withReads: true }).toArray();
    const reads = commits.map(({ reads = [] }) =>
      reads.flatMap(({ agentId, key }) => (agentId === "originals" ? [key] : [])).sort(),
    );
    expect(reads).toEqual([["a", "b"], ["c"], []]);
    const [first, second] = commits.map(({ commitTs }) => commitTs);
    const copies = await client.scan("copies").toArray();
    expect(copies.map(({ commitTs }) => commitTs)).toEqual([first, first, second]);
    const conversation = await client.conversation("chat/ben");
    expect(conversation.messages?.[0]?.toolCalls).toMatchObject([{ id: "a" }, { id: "b" }]);
  });

  test.each([
    ["first", 1, 0],
    ["last", 3, 4],
  ])("reports a failure of its %s commit, and stops", async (_, failing, storedCount) => {
    let appends = 0;
    const refusal = { reason: "PermissionDenied", detail: "denied", written: "no" };
    const client = connect({
      fetch: async (url, init) =>
        url.endsWith("chats/append") && ++appends === failing
          ? Response.json(refusal, { status: 403 })
          : fetch(url, init),
    });
    const chat = new Chat("ben", client);
    const onError = vi.fn();
    const turn = chat.turn({ onError });
    await generate(optionsFor(turn)).catch(() => {});
    await expect(turn.finish()).rejects.toThrow("denied");
    expect(onError).toHaveBeenCalledOnce();
    expect(turn.hooks.abortSignal.aborted).toBe(true);
    expect(await chat.messages()).toHaveLength(storedCount);
    expect(appends).toBe(failing);
  });
});

/** Run a turn of `streamText` whose tool calls run a function. */
function stream(turn: ChatTurn, execute: () => unknown) {
  const tools = { copy: tool({ inputSchema: z.object({}), execute }) };
  return streamText({ ...optionsFor(turn), tools, onError() {} }).consumeStream();
}

test("of parallel tools that update one version, only one succeeds", async () => {
  const client = connect();
  const chat = new Chat("ben", client);
  const turn = chat.turn();
  await stream(turn, async () => {
    const { value = 0, version } = await turn.getState<number>("stock", "sold");
    turn.put("stock", "sold", value + 1, { ifVersion: version });
    return "sold one";
  });
  await turn.finish();
  const results = JSON.stringify(await chat.messages()).match(/sold one|already written/g);
  expect(results?.sort()).toEqual(["already written", "sold one", "sold one"]);
  expect(await client.get("stock", "sold")).toBe(2);
});

test("parallel tools and later steps build on each other's writes", async () => {
  const client = connect();
  const turn = new Chat("ben", client).turn();
  await stream(turn, async () => {
    turn.put("stock", "sold", ((await turn.get<number>("stock", "sold")) ?? 0) + 1);
  });
  await turn.finish();
  expect(await client.get("stock", "sold")).toBe(3);
});

test("a tool that is overtaken after a helper's read gets an error, whatever is read meanwhile", async () => {
  const client = connect();
  const chat = new Chat("ben", client);
  const turn = chat.turn();
  script.splice(0, Infinity, [call("a"), call("b"), call("c")], "Done");
  const [bothRead, viewed, written] = [gate(2), gate(1), gate(1)];
  async function loadCart() {
    await client.get("sessions", "ben");
    return (await turn.get<string[]>("carts", "ben")) ?? [];
  }
  async function add(item: string, overtaken?: Promise<void>) {
    const cart = await loadCart();
    await bothRead.arrive();
    await overtaken;
    turn.put("carts", "ben", [...cart, item]);
    await written.arrive();
  }
  const view = () => written.opened.then(loadCart).then(viewed.arrive);
  const tools = [() => add("tea"), () => add("milk", viewed.opened), view];
  await stream(turn, () => tools.shift()?.());
  await turn.finish();
  expect(JSON.stringify(await chat.messages()).match(/a parallel tool has written/g)).toHaveLength(
    1,
  );
  expect(await client.get("carts", "ben")).toEqual(["tea"]);
});

test("a tool's result is stored as the model receives it", async () => {
  const chat = new Chat<any>("ben", connect());
  const turn = chat.turn();
  await stream(turn, () => [Number.NaN, undefined, new Set([1]), new Date(0)]);
  await turn.finish();
  const { value } = (await chat.messages())[1].content[0].output;
  expect(value).toEqual([null, null, {}, "1970-01-01T00:00:00.000Z"]);
});

test("a result that JSON cannot hold is stored, although version 7 fails on it", async ({
  task,
}) => {
  const chat = new Chat<any>("ben", connect());
  const turn = chat.turn();
  await stream(turn, () => [7n, Buffer.from("abc")]);
  if (task.file.projectName === "ai7") await expect(turn.finish()).rejects.toThrow("not finish");
  else await turn.finish();
  expect((await chat.messages())[1].content[0].output.value).toEqual(["7", "YWJj"]);
});

test("a turn that is aborted within a step ends with the signal's reason", async () => {
  const client = connect();
  const controller = new AbortController();
  const turn = new Chat("ben", client).turn({ signal: controller.signal });
  await stream(turn, () => {
    turn.put("stock", "sold", 1);
    controller.abort(new Error("the customer left"));
  });
  await expect(turn.finish()).rejects.toThrow("the customer left");
  expect(await client.get("stock", "sold")).toBe(1);
});

test("a turn whose hook was not passed does not finish", async () => {
  const turn = new Chat("ben", connect()).turn();
  await generateText({ ...optionsFor(turn), onStepFinish: undefined });
  await expect(turn.finish()).rejects.toThrow("turn.hooks");
});

test("each project runs its own version of the AI SDK", async ({ task }) => {
  const result = await generateText(optionsFor(new Chat("ben", connect()).turn()));
  expect("responseMessages" in result).toBe(task.file.projectName === "ai7");
});

test("a turn whose prepareStep was replaced says so", async () => {
  const turn = new Chat("ben", connect()).turn({ onError() {} });
  await generateText({ ...optionsFor(turn), prepareStep: () => undefined }).catch(() => {});
  await expect(turn.finish()).rejects.toThrow("turn.hooks.prepareStep");
});

test("a tool that never ends is stored with an unknown outcome", async () => {
  const chat = new Chat("ben", connect());
  const turn = chat.turn({ timeoutMs: 2000 });
  const toolCall = { toolCallId: "a", toolName: "pay", input: {} };
  await turn.hooks.prepareStep({ stepNumber: 0, messages: [] });
  turn.hooks.experimental_onToolCallStart({ toolCall });
  await expect(turn.finish()).rejects.toThrow("did not finish");
  expect(JSON.stringify(await chat.messages())).toContain("its outcome is unknown");
});

test("overlapping turns keep their own questions and answers", async () => {
  const client = connect();
  const chat = new Chat<ModelMessage>("ben", client);
  await client.put("originals", "a", 1);
  const ask = async (content: string) => {
    const turn = chat.turn();
    await turn.append([{ role: "user", content }]);
    await generateText(optionsFor(turn));
    await turn.finish();
  };
  const slow = held(call("a"));
  script.splice(0, Infinity, slow.wait, "At nine.", "Copied.");
  const first = ask("Copy?");
  await slow.reached;
  await ask("Hours?");
  slow.release();
  await first;
  const { messages = [] } = await client.conversation("chat/ben");
  const texts = ["Copy?", "", "copied", "Copied.", "Hours?", "At nine."];
  expect(messages.map(({ text }) => text)).toEqual(texts);
});
