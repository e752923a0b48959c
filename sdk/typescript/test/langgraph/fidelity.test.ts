/** What the saver keeps of a run's user, of its bytes and of its errors. */
import { Annotation, START, StateGraph } from "@langchain/langgraph";
import { expect, test } from "vitest";
import { Chat, type Statehouse } from "../../src/index.js";
import { StatehouseSaver } from "../../src/langgraph/index.js";
import { connect, gateway, python } from "../helpers.js";

const THREAD = { configurable: { thread_id: "t" } };

function graphOf(client: Statehouse, node: () => object = () => ({})) {
  return new StateGraph(Annotation.Root({ file: Annotation<any>() }))
    .addNode("node", node)
    .addEdge(START, "node")
    .compile({ checkpointer: new StatehouseSaver(client) });
}

async function found(client: Statehouse, where: Record<string, string>): Promise<string[]> {
  const { agents } = await client.transport.call("agents/find", { where });
  return agents.map(({ agent_id }) => agent_id).sort();
}

test.each([
  ["a bigint", 2n ** 70n],
  ["an object with toJSON", { toJSON: () => String(2n ** 70n) }],
  ["an object with toString", { toString: () => String(2n ** 70n) }],
])("a user_id that is %s names the user", async (_, user_id) => {
  const client = connect();
  const graph = graphOf(client);
  await graph.invoke({ file: 1 }, { configurable: { thread_id: "a" }, metadata: { user_id } });
  await graph.invoke({ file: 1 }, { configurable: { thread_id: "b", user_id } });
  expect(await found(client, { user_id: "1180591620717411303424" })).toEqual(["a", "b"]);
  const listed = new Set<string>();
  for await (const { config } of new StatehouseSaver(client).list({}, { filter: { user_id } })) {
    listed.add(config.configurable?.thread_id);
  }
  expect(listed).toEqual(new Set(["a", "b"]));
});

test.each([217n, { toJSON: () => "217" }])("so does that of a chat: %o", async (user_id) => {
  const client = connect();
  await new Chat("c", client, { metadata: { user_id } }).append([{ role: "user", content: "hi" }]);
  expect(await found(client, { user_id: "217" })).toEqual(["chat/c"]);
});

test("a thread whose first checkpoint fails has its user", async () => {
  const refusal = { reason: "InvalidRequest", detail: "refused", written: "no" };
  const client = connect({
    fetch: async (url, init) =>
      url.endsWith("/put") ? Response.json(refusal, { status: 400 }) : fetch(url, init),
  });
  const run = graphOf(client).invoke({ file: 1 }, { ...THREAD, metadata: { user_id: "ada" } });
  await expect(run).rejects.toThrow("refused");
  await client.close();
  expect(await found(connect({ namespace: client.namespace }), { user_id: "ada" })).toEqual(["t"]);
});

test("other objects in a run's metadata are not stored", async () => {
  const client = connect();
  const metadata = { database: new URL("postgres://ada:hunter2@db/shop"), order_id: { n: 1 } };
  await graphOf(client).invoke({ file: 1 }, { ...THREAD, metadata });
  const { agents } = await client.transport.call("agents/find", {});
  expect(agents).toHaveLength(1);
  expect(JSON.stringify(agents)).not.toMatch(/hunter2|order_id/);
});

test("bytes come back with their type, alone or within other data", async () => {
  const client = connect();
  const [buffer, array] = [Buffer.from("hi"), new TextEncoder().encode("hi")];
  const nested = { list: [buffer, array], map: new Map([[1, buffer]]), set: new Set([buffer]) };
  const lookalikes = [JSON.stringify(buffer), { type: "Buffer", data: [256] }];
  const graph = graphOf(client);
  for (const file of [buffer, array, buffer, Buffer.alloc(0), [buffer], nested, lookalikes]) {
    await graph.invoke({ file }, THREAD);
    expect((await graphOf(client).getState(THREAD)).values.file).toStrictEqual(file);
  }
});

test("a Buffer is plain bytes for other readers, and is exported as such", async () => {
  const client = connect();
  await graphOf(client).invoke({ file: Buffer.from("hi") }, THREAD);
  const { checkpoint } = await client.transport.call("langgraph/checkpoints/get", {
    thread_id: "t",
  });
  expect(checkpoint?.values.file).toMatchObject({ kind: "bytes", data: "aGk=" });
  const program = `
import sys
from statehouse import Statehouse
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.langgraph._format.layout import Serialized
from statehouse.integrations.langgraph._transfer.exporter.values import official
with Statehouse(sys.argv[1], namespace=sys.argv[2]) as db:
    file = StatehouseSaver(db).get({"configurable": {"thread_id": "t"}})["channel_values"]["file"]
print(file.decode(), official(Serialized(type(file).__name__, b""), is_javascript=True).kind)`;
  expect(await python(program, gateway.directory, client.namespace)).toBe("hi bytes\n");
});

async function storedMessage(node: () => object): Promise<string> {
  const graph = graphOf(connect(), node);
  await expect(graph.invoke({ file: 1 }, THREAD)).rejects.toThrow("s3cret");
  return ((await graph.getState(THREAD)).tasks[0]!.error as Error).message;
}

const secretUrl = () => `${gateway.url}/s3cret/pay?text=a b&key=s3cret`;
const FAILED_FETCHES = {
  "a password": () => fetch(secretUrl().replace("//", "//ada:s3cret@").replace(" ", "+")),
  "no scheme": () => fetch("sms.invalid/s3cret"),
  "a header": () => fetch(gateway.url, { headers: { authorization: "s3cret\ns3cret" } }),
};

test.each(Object.entries(FAILED_FETCHES))("fetch's error for %s has no key", async (_, send) => {
  const own = await storedMessage(send);
  expect(own).not.toContain("s3cret");
  const wrap = (error: Error) => Promise.reject(new Error(`no SMS: ${error.message} (a/b)`));
  expect(await storedMessage(() => send().catch(wrap))).toBe(`no SMS: ${own} (a/b)`);
});

test("fetch's error keeps the scheme and host", async () => {
  const message = await storedMessage(() => fetch(secretUrl().replace("//", "//ada:s3cret@")));
  expect(message.split(" ").at(-1)).toBe(gateway.url);
});

test.each([
  [
    "HTTPError",
    "Request failed with status code 503 s3cret: POST https://sms.example/s3cret",
    "POST https://sms.example, status 503",
  ],
  [
    "FetchError",
    "invalid json response body at https://sms.example:81/s3cret reason: s3cret",
    "https://sms.example:81",
  ],
  ["GaxiosError", "the key s3cret is not valid", ""],
  [
    "RequestError",
    "no answer from https://a:s3cret@sms.example/s3cret",
    "no answer from https://sms.example",
  ],
  ["TypeError", "s3cret is not a function", "s3cret is not a function"],
])("what is stored of a %s", async (name, message, stored) => {
  const error = Object.assign(new Error(message), { name });
  expect(await storedMessage(() => Promise.reject(error))).toBe(stored);
});

test.each([
  ["pg://app:Zq/s3cret=@db/a", "pg://<redacted>@db/a"],
  ["pg://app:12/s3cret@db/a?key=s3cret", "pg://<redacted>@db/a?<redacted>"],
  ["smtp://ada@a.example:a@b/s3cret@mail", "smtp://<redacted>@mail"],
  ["https://app:/s3cret/@sms.example/@ada", "https://<redacted>@sms.example/@ada"],
  ["pg://app:s3cret?s3cret@db/a", "pg://<redacted>"],
  ["pg://db:5432/a?user=ada@a.example&key=s3cret", "pg://<redacted>"],
  ["https://npm.example:8443/@s3cret/tool", "https://npm.example:8443/@s3cret/tool"],
])("what is stored of the URL %s", async (url, stored) => {
  const error = new Error(`no answer from "${url}"`);
  expect(await storedMessage(() => Promise.reject(error))).toBe(`no answer from "${stored}"`);
});

test("the application's own error keeps its links, without their passwords and queries", async () => {
  const messageWith = (user: string, query: string) =>
    `Why? See (https://shop.example/orders?${query}),\n/send?${query} of AT&T or pg://${user}@db/a. And/or? ^/a/?$`;
  const error = new Error(messageWith("ada:s3cret", "text=it's a b&key=s3cret"));
  expect(await storedMessage(() => Promise.reject(error))).toBe(
    messageWith("<redacted>", "<redacted>"),
  );
});
