import { generateText, type ModelMessage, stepCountIs, streamText, tool } from "ai";
import { convertArrayToReadableStream, MockLanguageModelV3 } from "ai/test";
import { describe, expect, test, vi } from "vitest";
import { z } from "zod";
import { Chat, type ChatTurn, ConflictError, OutcomeUnknownError } from "../src/index.js";
import { connect, withFaults } from "./helpers.js";

const user = (content: string) => ({ role: "user" as const, content });

describe("Chat", () => {
  test("messages read back in order, across pages", async () => {
    const chat = new Chat("ben", connect());
    const messages = Array.from({ length: 1100 }, (_, index) => user(String(index)));
    await chat.append(messages.slice(0, 550));
    const { lastKey } = await chat.append(messages.slice(550));
    expect(await chat.messages()).toEqual(messages);
    const page = await chat.read({ limit: 2 });
    expect(page).toMatchObject({ messages: messages.slice(-2), lastKey });
    expect(await chat.messages({ limit: 1, before: page.earlier })).toEqual([user("1097")]);
    expect(await chat.messages({ limit: 0 })).toEqual([]);
    await expect(chat.append([user("late")], { after: "" })).rejects.toThrow(ConflictError);
    await chat.delete();
    expect(await chat.read()).toMatchObject({ messages: [], lastKey: "" });
  });

  test("all pages are from one snapshot", async () => {
    const client = connect();
    const chat = new Chat("ben", client);
    const messages = Array.from({ length: 1001 }, (_, index) => user(String(index)));
    const { lastKey } = await chat.append(messages.slice(0, 1));
    await chat.append(messages.slice(1));
    const fetch = withFaults(
      (send) => send(),
      async (send) => (await client.delete("chat/ben", lastKey)) && send(),
    );
    const reader = new Chat("ben", connect({ namespace: client.transport.namespace, fetch }));
    expect(await reader.messages()).toEqual(messages);
    expect(await reader.messages()).toEqual(messages.slice(1));
  });

  test("half an emoji and large integers are kept, and bytes become Base64", async () => {
    const chat = new Chat("ben", connect());
    const message = { role: "user", content: "😀".slice(0, 1), id: 2n ** 63n };
    await chat.append([{ ...message, image: Buffer.from("abc") }]);
    expect(await chat.messages()).toEqual([{ ...message, image: "YWJj" }]);
  });

  test("a step's messages and writes commit together or not at all", async () => {
    const client = connect();
    const chat = new Chat("ben", client);
    await client.put("notes", "tea", "likes green tea");
    const run = async (ifVersion: number) => {
      const step = chat.step();
      await step.search("notes", "green");
      step.put("orders", "1043", 800, { ifVersion });
      expect(await step.get("orders", "1043")).toBe(800);
      step.append([user("done")]);
      return step.commit();
    };
    await expect(run(7)).rejects.toThrow(ConflictError);
    expect(await chat.messages()).toEqual([]);
    const { commitTs } = await run(0);
    expect(await client.getState("orders", "1043")).toMatchObject({ value: 800, commitTs });
    expect((await client.impact("notes", "tea")).readers).toMatchObject([{ commitTs }]);
  });

  test("a step with an unknown outcome can be committed again", async () => {
    const failure = (written: string) => ({ reason: "Internal", detail: "", written });
    const fetch = withFaults(
      async (send) => (await send()) && Response.json(failure("unknown"), { status: 500 }),
      async () => Response.json(failure("no"), { status: 500 }),
    );
    const chat = new Chat("ben", connect({ fetch }));
    const step = chat.step({ after: "" });
    step.append([user("once")]);
    await expect(step.commit()).rejects.toThrow(OutcomeUnknownError);
    await expect(step.commit()).rejects.toThrow(OutcomeUnknownError);
    await step.commit();
    expect(await chat.messages()).toEqual([user("once")]);
  });
});

/** Calls `copy` for a and b at once, then for c, and then answers. */
function scriptedModel() {
  const call = (key: string) => {
    return { type: "tool-call", toolCallId: key, toolName: "copy", input: `{"key":"${key}"}` };
  };
  const script: any[][] = [[call("a"), call("b")], [call("c")], [{ type: "text", text: "Done" }]];
  const next = (abortSignal?: AbortSignal): any => {
    abortSignal?.throwIfAborted();
    const content = script.shift();
    const finishReason = { unified: script.length ? "tool-calls" : "stop" };
    return { content, finishReason, usage: { inputTokens: {}, outputTokens: {} }, warnings: [] };
  };
  const chunksOf = (part: any) =>
    part.type === "text"
      ? ["start", "delta", "end"].map((type) => ({ type: `text-${type}`, id: "t", delta: "Done" }))
      : [part];
  return new MockLanguageModelV3({
    doGenerate: async ({ abortSignal }) => next(abortSignal),
    doStream: async ({ abortSignal }) => {
      const { content, ...finish } = next(abortSignal);
      const chunks = [...content.flatMap(chunksOf), { type: "finish", ...finish }];
      return { stream: convertArrayToReadableStream(chunks) };
    },
  });
}

function optionsFor(turn: ChatTurn) {
  const copy = tool({
    inputSchema: z.object({ key: z.string() }),
    execute: async ({ key }) => {
      turn.put("copies", key, (await turn.get("originals", key)) ?? null);
      return "copied";
    },
  });
  const model = scriptedModel();
  return { model, prompt: "Copy", tools: { copy }, stopWhen: stepCountIs(5), ...turn.hooks };
}

describe.each<[string, (turn: ChatTurn) => Promise<ModelMessage[]>]>([
  ["generateText", async (turn) => (await generateText(optionsFor(turn))).response.messages],
  [
    "streamText",
    async (turn) => {
      const result = streamText({ ...optionsFor(turn), onError() {} });
      await result.consumeStream();
      return (await result.response).messages;
    },
  ],
])("a turn of %s", (_, generate) => {
  test("stores each message once, with the reads and writes of its step", async () => {
    const client = connect();
    await client.transact((tx) => ["a", "b", "c"].map((key) => tx.put("originals", key, key)));
    const chat = new Chat<ModelMessage>("ben", client);
    const turn = chat.turn({ after: "" });
    const messages = await generate(turn);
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
    await generate(turn).catch(() => {});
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

test("a tool's result is stored as the model receives it", async () => {
  const chat = new Chat<any>("ben", connect());
  const turn = chat.turn();
  const bytes = Buffer.from("abc");
  await stream(turn, () => [Number.NaN, undefined, new Set([1]), new Date(0), 7n, bytes]);
  await turn.finish();
  const { value } = (await chat.messages())[1].content[0].output;
  expect(value).toEqual([null, null, {}, "1970-01-01T00:00:00.000Z", "7", "YWJj"]);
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
  expect(await client.get("stock", "sold")).toBeUndefined();
});

test("a turn whose hook was not passed does not finish", async () => {
  const turn = new Chat("ben", connect()).turn();
  await generateText({ ...optionsFor(turn), onStepFinish: undefined });
  await expect(turn.finish()).rejects.toThrow("turn.hooks");
});
