import { describe, expect, test } from "vitest";
import {
  Chat,
  ConflictError,
  InvalidRequestError,
  OutcomeUnknownError,
  ThreadDeletedError,
} from "../src/index.js";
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

  test("an append whose response was lost succeeds, although the chat has begun again", async () => {
    const other = new Chat("ben", connect());
    const { lastKey } = await other.append([user("old")]);
    const fetch = withFaults(async (send) => {
      await send();
      await other.delete();
      await other.append([user("new")]);
      throw new Error("lost");
    });
    const chat = new Chat("ben", connect({ fetch, namespace: other.client.transport.namespace }));
    expect((await chat.append([user("hi")], { after: lastKey })).keys).toHaveLength(1);
    expect(await other.messages()).toEqual([user("new")]);
  });

  test("increments add up in order, and conflict only after a read", async () => {
    const client = connect();
    const [reader, counter] = [new Chat("ada", client).step(), new Chat("ben", client).step()];
    await reader.get("stats", "mails");
    counter.put("stats", "mails", 100);
    for (const step of [reader, counter]) {
      step.append([user("Hi")]);
      step.increment("stats", "mails");
      step.increment("stats", "mails", 10);
    }
    expect(() => counter.increment("stats", "mails", 0.5)).toThrow(InvalidRequestError);
    await expect(counter.get("stats", "mails")).rejects.toThrow("only known after the commit");
    await counter.commit();
    await expect(reader.commit()).rejects.toThrow(ConflictError);
    await client.transact((tx) => tx.increment("stats", "mails", -1));
    expect(await client.get("stats", "mails")).toBe(110);
  });

  test("a step is rejected if the chat was erased after it was read", async () => {
    const client = connect();
    await new Chat("ben", client).append([user("secret")]);
    const chat = new Chat("ben", client);
    await chat.messages();
    const step = chat.step();
    await new Chat("ben", client, { eraseOnDelete: true }).delete();
    await expect(chat.append([user("late")])).rejects.toThrow(ThreadDeletedError);

    expect(await chat.messages()).toEqual([]);
    await chat.append([user("hello")]);
    step.put("memories", "ben", "secret");
    step.append([user("secret")]);
    await expect(step.commit()).rejects.toThrow(ThreadDeletedError);
    expect(await chat.messages()).toEqual([user("hello")]);
    expect(await client.get("memories", "ben")).toBeUndefined();
  });

  test.each(["get", "search"] as const)("a write is conditional on a first %s", async (read) => {
    const client = connect();
    const chat = new Chat("ben", client);
    await client.put("credit", "ben", "ben has 100");
    const [writer, reader] = [chat.step(), chat.step()];
    for (const step of [writer, reader]) await step[read]("credit", "ben");
    await client.put("credit", "ben", "ben has 50");
    await writer.get("credit", "ben");
    writer.put("credit", "ben", "ben has 90");
    writer.append([user("spent")]);
    await expect(writer.commit()).rejects.toThrow(ConflictError);
    reader.append([user("only read")]);
    await reader.commit();
    expect(await chat.messages()).toEqual([user("only read")]);
    expect(await client.get("credit", "ben")).toBe("ben has 50");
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

  test("an append can replace messages, which stay in history", async () => {
    const client = connect();
    const chat = new Chat("ben", client, { metadata: { user_id: 7 } });
    const { keys, lastKey, commitTs } = await chat.append([user("a"), user("b"), user("c")]);
    const replaces = keys.slice(0, 2);
    await expect(chat.append([user("d")], { after: "", replaces })).rejects.toThrow(ConflictError);
    await chat.append([user("d")], { after: lastKey, replaces });
    expect(await chat.read()).toMatchObject({
      messages: [user("c"), user("d")],
      metadata: { user_id: ["7"] },
    });
    expect(await client.get("chat/ben", keys[0]!, { at: commitTs })).toEqual(user("a"));
  });

  test("an undefined user is refused", () => {
    const metadata = { user_id: undefined as any };
    expect(() => new Chat("ben", connect(), { metadata })).toThrow(InvalidRequestError);
  });
});
