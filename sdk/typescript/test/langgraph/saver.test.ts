/** Real graphs on the saver, and what the rest of Statehouse makes of their threads. */
import { mkdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { AIMessage, HumanMessage } from "@langchain/core/messages";
import type { RunnableConfig } from "@langchain/core/runnables";
import {
  Annotation,
  type BaseCheckpointSaver,
  Command,
  DeltaChannel,
  entrypoint,
  interrupt,
  MemorySaver,
  MessagesAnnotation,
  Send,
  START,
  StateGraph,
  task,
} from "@langchain/langgraph";
import { emptyCheckpoint, type SerializerProtocol } from "@langchain/langgraph-checkpoint";
import { afterAll, beforeAll, describe, expect, test, vi } from "vitest";
import { type ClientOptions, ThreadDeletedError } from "../../src/index.js";
import { type SaverOptions, StatehouseSaver, StatehouseStore } from "../../src/langgraph/index.js";
import {
  connect,
  gateway,
  openConsole,
  PACKAGE,
  PYTHON,
  python,
  ROOT,
  run,
  runTypeScript,
  startGateway,
  temporaryDirectory,
  withFaults,
} from "../helpers.js";

type Fetch = NonNullable<ClientOptions["fetch"]>;
type Durability = "sync" | "async" | "exit";

const SPLIT_EMOJI = "😀".slice(0, 1);
const THREAD = { configurable: { thread_id: "t" } };

let second: Awaited<ReturnType<typeof startGateway>>;
beforeAll(async () => {
  second = await startGateway(gateway.directory, gateway.token);
});
afterAll(() => second.stop());

function newSaver({ fetch, ...options }: SaverOptions = {}): StatehouseSaver {
  return new StatehouseSaver(connect({ fetch }), options);
}

/** Send every request to the other of two gateways. */
function alternating(): Fetch {
  let count = 0;
  return (url, init) => fetch(count++ % 2 ? url.replace(gateway.url, second.url) : url, init);
}

/** Lose the first response to every write, so that the client repeats it. */
function repeating(send: Fetch): Fetch {
  const seen = new Set<string>();
  return async (url, init) => {
    const response = await send(url, init);
    const key = new Headers(init.headers).get("idempotency-key");
    if (key === null || seen.has(key)) return response;
    seen.add(key);
    await response.text();
    throw new Error("the connection was reset");
  };
}

/** Run Python code with `db`, a client in the saver's namespace, and return its `result`. */
async function inPython(saver: StatehouseSaver, code: string) {
  const program = `
import json, sys
from statehouse import Statehouse, conversations
with Statehouse(sys.argv[1], namespace=sys.argv[2]) as db:
${code.replace(/^ {4}/gm, " ")}
 print(json.dumps(result))`;
  return JSON.parse(await python(program, gateway.directory, saver.client.namespace));
}

async function collect<T>(items: AsyncIterable<T>): Promise<T[]> {
  const all: T[] = [];
  for await (const item of items) all.push(item);
  return all;
}

/** Return each state of a thread, without the ids that differ between two runs. */
async function historyOf(graph: Pick<ReturnType<typeof chat>, "getStateHistory">) {
  const states = await collect(graph.getStateHistory(THREAD));
  return states.map(({ values, next, metadata, tasks }) => ({
    values,
    next,
    metadata,
    tasks: tasks.map(({ name, result, error, interrupts }) => ({
      name,
      result,
      error,
      questions: interrupts.map(({ value }) => value),
    })),
  }));
}

function chat(checkpointer: BaseCheckpointSaver, reply = () => "North.") {
  return new StateGraph(MessagesAnnotation)
    .addNode("answer", () => ({ messages: [new AIMessage(reply())] }))
    .addEdge(START, "answer")
    .compile({ checkpointer });
}

async function textsOf(saver: BaseCheckpointSaver, config: RunnableConfig = THREAD) {
  const { values } = await chat(saver).getState(config);
  return (values.messages ?? []).map(({ content }: HumanMessage) => content);
}

const State = Annotation.Root({
  log: Annotation<string[]>({ reducer: (old, added) => old.concat(added), default: () => [] }),
  constant: Annotation<unknown>(),
  text: Annotation<string>(),
});

/** Sends, an interrupt in a subgraph, a failure, a branch, and a copy of the first checkpoint. */
async function playGraph(checkpointer: BaseCheckpointSaver, durability: Durability) {
  let failures = 1;
  const inner = new StateGraph(State)
    .addNode("ask", () => ({ text: `${interrupt(`Sure? ${SPLIT_EMOJI}`)}` }))
    .addEdge(START, "ask")
    .compile();
  const graph = new StateGraph(State)
    .addNode("fan", () => {
      if (failures-- > 0) throw new Error("out of stock");
      return { log: [SPLIT_EMOJI] };
    })
    .addNode("work", ({ text }) => ({ log: [text] }))
    .addNode("inner", inner)
    .addEdge(START, "fan")
    .addConditionalEdges("fan", () => ["a", "b"].map((text) => new Send("work", { text })))
    .addEdge("work", "inner")
    .compile({ checkpointer });
  const config = { ...THREAD, durability, metadata: { note: SPLIT_EMOJI }, tags: [SPLIT_EMOJI] };
  const odd = [new Map([[1, 2]]), new Uint8Array([0, 255]), undefined, null, "\ufeff\0"];
  await expect(graph.invoke({ constant: odd }, config)).rejects.toThrow("out of stock");
  await graph.invoke(null, config);
  await graph.invoke(new Command({ resume: "yes" }), config);
  await graph.invoke({ log: ["again"] }, config);
  await graph.invoke(new Command({ resume: "no" }), config);
  const states = await collect(graph.getStateHistory(THREAD));
  const branch = await graph.updateState(states[2]?.config ?? {}, { text: "edited" }, "fan");
  await graph.invoke(null, { ...branch, durability });
  await graph.updateState(THREAD, { constant: "x".repeat(1_500_000) }, "inner");
  await graph.updateState(states.at(-1)?.config ?? {}, null, "__copy__");
  return historyOf(graph);
}

async function playDeltaChannel(checkpointer: BaseCheckpointSaver, durability: Durability) {
  const append = (old: string[], writes: string[][]) => old.concat(...writes);
  const log = () => new DeltaChannel<string[], string[]>(append, { snapshotFrequency: 3 });
  const graph = new StateGraph(Annotation.Root({ log }))
    .addNode("answer", () => ({ log: ["answer"] }))
    .addEdge(START, "answer")
    .compile({ checkpointer });
  for (const text of "abcd") await graph.invoke({ log: [text] }, { ...THREAD, durability });
  return historyOf(graph);
}

async function playFunctions(checkpointer: BaseCheckpointSaver, durability: Durability) {
  const calls: number[] = [];
  const double = task("double", (number: number) => calls.push(number) && 2 * number);
  const flow = entrypoint({ name: "flow", checkpointer }, async (numbers: number[]) => {
    const doubled = await Promise.all(numbers.map((number) => double(number)));
    return [...doubled, interrupt("Sure?")];
  });
  await flow.invoke([1, 2], { ...THREAD, durability });
  const result = await flow.invoke(new Command({ resume: "yes" }), { ...THREAD, durability });
  return [result, calls];
}

describe.each<Durability>(["sync", "async", "exit"])("with the durability %s", (durability) => {
  test.each([playGraph, playDeltaChannel, playFunctions].map((play) => [play.name, play] as const))(
    "%s equals MemorySaver",
    async (_, play) => {
      const expected = await play(new MemorySaver(), durability);

      expect(await play(newSaver(), durability)).toEqual(expected);
    },
  );

  test("alternating gateways and repeated writes change nothing", async () => {
    const saver = newSaver({ fetch: repeating(alternating()) });
    const expected = await playGraph(new MemorySaver(), durability);

    expect(await playGraph(saver, durability)).toEqual(expected);
  });
});

test("a namespace is not silently ignored because a client was passed", () => {
  expect(() => new StatehouseSaver(connect(), { namespace: "tenant" })).toThrow("`namespace`");
});

test("metadata keeps half an emoji, and can be filtered by it", async () => {
  const saver = newSaver();
  const metadata = { source: "loop" as const, step: 0, parents: {}, note: SPLIT_EMOJI };
  await saver.put(THREAD, emptyCheckpoint(), metadata, {});

  const listed = await collect(saver.list(THREAD, { filter: { note: SPLIT_EMOJI } }));

  expect(listed.map((saved) => saved.metadata)).toEqual([metadata]);
});

test.each<Durability>(["sync", "async", "exit"])(
  "a bigint fails the run instead of replacing the conversation (%s)",
  async (durability) => {
    const checkpointer = newSaver();
    await chat(checkpointer).invoke({ messages: ["Water?"] }, THREAD);
    const reply = new AIMessage({ content: "Found", additional_kwargs: { order: 2n ** 60n } });
    const graph = new StateGraph(MessagesAnnotation)
      .addNode("answer", () => ({ messages: [reply] }))
      .addEdge(START, "answer")
      .compile({ checkpointer });

    const failed = graph.invoke({ messages: [] }, { ...THREAD, durability });

    await expect(failed).rejects.toThrow('cannot serialize "messages"');
    await chat(checkpointer).invoke({ messages: ["Food?"] }, THREAD);
    expect(await textsOf(checkpointer)).toEqual(["Water?", "North.", "Food?", "North."]);
  },
);

test("a message that is changed in place is stored", async () => {
  const checkpointer = newSaver();
  await chat(checkpointer).invoke({ messages: ["My card is 4242"] }, THREAD);
  const redacting = new StateGraph(MessagesAnnotation)
    .addNode("redact", ({ messages: [first] }) => {
      if (first) first.content = "[redacted]";
      return {};
    })
    .addEdge(START, "redact")
    .compile({ checkpointer });

  await redacting.invoke({ messages: ["Thanks"] }, { ...THREAD, durability: "sync" });

  expect(await textsOf(checkpointer)).toEqual(["[redacted]", "North.", "Thanks"]);
});

test("a checkpoint whose parent was deleted meanwhile is rejected", async () => {
  const checkpointer = newSaver();
  const graph = new StateGraph(MessagesAnnotation)
    .addNode("answer", async () => {
      await new StatehouseSaver(checkpointer.client).deleteThread("t");
      return { messages: [new AIMessage("North.")] };
    })
    .addEdge(START, "answer")
    .compile({ checkpointer });

  const run = graph.invoke({ messages: ["Water?"] }, { ...THREAD, durability: "sync" });

  await expect(run).rejects.toThrow(ThreadDeletedError);
  expect(await checkpointer.getTuple(THREAD)).toBeUndefined();
});

test("a task's result is stored although the checkpoint that took it is rejected", async () => {
  const saver = newSaver();
  const [older, newer] = [emptyCheckpoint(), emptyCheckpoint()];
  const metadata = { source: "loop" as const, step: 0, parents: {} };
  const config = await saver.put(THREAD, newer, metadata, {});

  const written = saver.putWrites(config, [["n", 1]], "a", "~__pregel_pull, count");
  await expect(saver.put(config, older, metadata, {})).rejects.toThrow("was not stored");
  await written;

  expect((await saver.getTuple(THREAD))?.pendingWrites).toEqual([["a", "n", 1]]);
});

test("a host whose clock is a little behind waits for it", async () => {
  const saver = newSaver();
  const checkpoint = emptyCheckpoint();
  await saver.put(THREAD, checkpoint, { source: "loop", step: 0, parents: {} }, {});
  const now = Date.now.bind(Date);
  const offsetMs = now() - Date.parse(checkpoint.ts) + 500;
  const clock = vi.spyOn(Date, "now").mockImplementation(() => now() - offsetMs);
  try {
    await saver.getTuple(THREAD);
    expect(emptyCheckpoint().id > checkpoint.id).toBe(true);
  } finally {
    clock.mockRestore();
  }
});

test("another serializer's bytes are stored as they are", async () => {
  const { serde: inner } = new MemorySaver();
  const flip = (bytes: Uint8Array) => bytes.map((byte) => byte ^ 0xff);
  const serde: SerializerProtocol = {
    dumpsTyped: async (value) => ["msgpack", flip((await inner.dumpsTyped(value))[1])],
    loadsTyped: (_, data) => inner.loadsTyped("json", flip(data as Uint8Array)),
  };
  const saver = newSaver({ serde });

  for (const text of ["a", "b"]) await chat(saver).invoke({ messages: [text] }, THREAD);

  expect(await textsOf(saver)).toEqual(["a", "North.", "b", "North."]);
});

test("a listing receives what its checkpoints share about once", async () => {
  let receivedBytes = 0;
  const saver = newSaver({
    fetch: async (url, init) => {
      const response = await fetch(url, init);
      if (url.endsWith("/list")) receivedBytes += (await response.clone().text()).length;
      return response;
    },
  });
  const notes = "n".repeat(20_000);
  const stored: Record<string, unknown>[] = [];
  let config: RunnableConfig = THREAD;
  for (let step = 0; step < 30; step++) {
    const lines = Array.from({ length: step }, (_, line) => `${line}`.padEnd(2000, "."));
    if (step === 20) lines[10] = "edited";
    const channel_values = { lines, ...(step % 10 !== 5 && { notes }), step };
    const channel_versions = { lines: step + 1, notes: step + 1, step: step + 1 };
    const checkpoint = { ...emptyCheckpoint(), channel_values, channel_versions };
    const metadata = { source: "loop", step, parents: {} } as const;
    config = await saver.put(config, checkpoint, metadata, channel_versions);
    stored.unshift(channel_values);
  }

  const listed = await collect(saver.list(THREAD));
  expect(listed.map(({ checkpoint }) => checkpoint.channel_values)).toEqual(stored);
  expect(receivedBytes).toBeLessThan(JSON.stringify(stored).length / 5);
});

test("a long listing is paged", async () => {
  const saver = newSaver();
  const ids: string[] = [];
  for (let step = 0; step < 105; step++) {
    const checkpoint = emptyCheckpoint();
    ids.unshift(checkpoint.id);
    await saver.put(THREAD, checkpoint, { source: "loop", step, parents: {} }, {});
  }

  for (const limit of [undefined, 102]) {
    const listed = await collect(saver.list(THREAD, { limit }));
    expect(listed.map(({ checkpoint }) => checkpoint.id)).toEqual(ids.slice(0, limit));
  }
});

test.each([
  ["one gateway", 60, () => fetch],
  ["two gateways", 20, alternating],
])("through %s, %i turns send and store 7.5 kB each at most", async (_, turns, makeFetch) => {
  const send = makeFetch();
  const sent: number[] = [];
  const saver = newSaver({
    fetch: (url, init) => {
      sent.push(String(init.body).length);
      return send(url, init);
    },
  });
  const text = () =>
    Array.from({ length: 14 }, () => crypto.randomUUID())
      .join("")
      .slice(0, 500);
  const graph = chat(saver, text);

  for (let turn = 0; turn < turns; turn++)
    await graph.invoke({ messages: [new HumanMessage(text())] }, THREAD);

  const [commits, storedBytes] = await inPython(
    saver,
    `
    from statehouse._values.codec import encode
    events = list(db.replay("t"))
    values = [operation.value for event in events for operation in event.operations]
    result = len(events), sum(len(encode(value).data) for value in values if value is not None)`,
  );
  expect(await textsOf(saver)).toHaveLength(2 * turns);
  expect(storedBytes).toBeLessThanOrEqual(7500 * turns);
  expect(sent.reduce((sum, size) => sum + size)).toBeLessThanOrEqual(7500 * turns);
  // Three checkpoints and two results. How many share a commit depends on timing.
  expect(commits).toBeLessThan(5 * turns);
});

describe("a thread", () => {
  const config = { ...THREAD, metadata: { user_id: "u217" }, tags: ["support"] };

  function refunds(checkpointer: BaseCheckpointSaver) {
    return new StateGraph(MessagesAnnotation)
      .addNode("look", () => ({ messages: [new AIMessage(`Order found ${SPLIT_EMOJI}`)] }))
      .addNode("check", () => ({ messages: [new AIMessage("Stock checked")] }))
      .addNode("pay", () => ({ messages: [new AIMessage(`Paid: ${interrupt("Pay 40?")}`)] }))
      .addEdge(START, "look")
      .addConditionalEdges("look", (state) => [new Send("check", state)])
      .addEdge("check", "pay")
      .compile({ checkpointer });
  }

  test("is in the inbox and the text search, with TypeScript to resume it", async () => {
    const saver = newSaver({ fetch: repeating(alternating()) });
    await refunds(saver).invoke(
      {
        messages: [
          new HumanMessage({ contentBlocks: [{ type: "text", text: "Refund my kettle" }] }),
        ],
      },
      config,
    );
    const page = await openConsole(gateway.consoleUrl);
    const ns = `ns=${saver.client.namespace}`;

    const inbox = await page(`/inbox?${ns}`);
    expect(inbox).toContain("Pay 40?");
    expect(inbox).toMatch(/new Command\(\{ resume: \{\S+[0-9a-f]{32}\S+: answer\} \}\), config\);/);
    expect(await page(`/threads?${ns}&where=user_id=u217&tag=support`)).toContain("my kettle");

    await refunds(saver).invoke(new Command({ resume: "yes" }), config);
    const { steps, attributes, code, types, found } = await inPython(
      saver,
      `
    import contextlib, io
    from statehouse.cli.main import run
    from statehouse.integrations.langgraph import StatehouseSaver
    steps = conversations.read(db, "t").steps
    values = StatehouseSaver(db).get({"configurable": {"thread_id": "t"}})["channel_values"]
    with contextlib.redirect_stdout(io.StringIO()) as found:
        run(["--url", sys.argv[1], "--namespace", sys.argv[2], "threads", "--search", "stock"])
    result = {
        "steps": [[step.name, step.status, [f"{m.role}: {m.text[:11]}" for m in step.messages]] for step in steps],
        "attributes": dict(db.get_attributes("t")),
        "code": steps[-1].resume.code("copy"),
        "types": [type(message).__name__ for message in values["messages"]],
        "found": found.getvalue(),
    }`,
    );
    expect(steps).toEqual([
      ["input", "completed", ["user: Refund my k"]],
      ["look", "completed", ["assistant: Order found"]],
      ["check", "completed", ["assistant: Stock check"]],
      ["pay", "interrupted", []],
      ["pay", "completed", ["assistant: Paid: yes"]],
    ]);
    expect(attributes).toMatchObject({ framework: ["langgraph"], user_id: ["u217"] });
    expect(attributes).not.toHaveProperty("status");
    expect(code).toContain(
      'await graph.invoke(newInput, { configurable: { thread_id: "copy", "user_id": "u217" },' +
        ' metadata: {"user_id": "u217"} });',
    );
    expect(types).toEqual(["HumanMessage", "AIMessage", "AIMessage", "AIMessage"]);
    expect(found).toContain("**Stock** checked");
  });

  test("that has failed is in the inbox with its error", async () => {
    const saver = newSaver();
    const graph = chat(saver, () => {
      throw new RangeError("out of stock");
    });
    await expect(graph.invoke({ messages: ["Hi"] }, config)).rejects.toThrow("out of stock");

    const inbox = await (await openConsole(gateway.consoleUrl))(
      `/inbox?ns=${saver.client.namespace}`,
    );

    expect(inbox).toContain("RangeError: out of stock");
    expect(inbox).toContain("await graph.invoke(null, config);");
  });

  test("can be forked at a step, and `forget` erases it with the fork", async () => {
    const saver = newSaver();
    const copy = { configurable: { thread_id: "copy" } };
    for (const text of ["a", "b"]) await chat(saver).invoke({ messages: [text] }, config);
    await inPython(
      saver,
      `
    db.fork("t", "copy", at=conversations.read(db, "t").steps[1].resume.commit_ts)
    result = None`,
    );

    await chat(saver).invoke({ messages: ["c"] }, copy);
    expect(await textsOf(saver, copy)).toEqual(["a", "North.", "c", "North."]);

    const status = await inPython(
      saver,
      `
    import contextlib
    from statehouse.cli.main import run
    with contextlib.redirect_stdout(sys.stderr):
        options = ["--url", sys.argv[1], "--namespace", sys.argv[2]]
        result = run([*options, "forget", "user_id=u217", "--yes", "--reason", "request"])`,
    );
    expect([status, await textsOf(saver), await textsOf(saver, copy)]).toEqual([0, [], []]);
  });

  test("records the user and the tenant with a memory", async () => {
    const saver = newSaver();
    const graph = new StateGraph(MessagesAnnotation)
      .addNode("remember", async (_, { store }) => {
        await store?.put(["notes"], "home", { city: "Oslo" });
        return {};
      })
      .addEdge(START, "remember")
      .compile({ checkpointer: saver, store: new StatehouseStore(saver.client) });
    const configurable = { thread_id: "t", tenantId: 3, org: "acme" };
    await graph.invoke({ messages: ["a"] }, { ...config, configurable });

    const recorded = await inPython(
      saver,
      `
    (version,) = db.tooling.find_memories(agent_id="store/notes")
    result = [version.users, version.tenants]`,
    );
    expect(recorded).toEqual([["u217"], ["tenantId=3", "org=acme"]]);
  });

  test.each([false, true])("leaves history unless eraseOnDelete is set (%s)", async (erases) => {
    const saver = newSaver({ eraseOnDelete: erases });
    await chat(saver).invoke({ messages: ["my secret"] }, config);

    await saver.deleteThread("t");

    const history = await inPython(
      saver,
      `\n    result = repr([op.value for event in db.replay() for op in event.operations])`,
    );
    expect(await saver.getTuple(THREAD)).toBeUndefined();
    expect(history.includes("my secret")).toBe(!erases);
  });

  test("deletes nothing with eraseOnDelete until the thread's fork is deleted", async () => {
    const saver = newSaver({ eraseOnDelete: true });
    const copy = { configurable: { thread_id: "copy" } };
    await chat(saver).invoke({ messages: ["shared"] }, config);
    await inPython(saver, `\n    result = db.fork("t", "copy").forked_at`);
    await chat(saver).invoke({ messages: ["only in the copy"] }, copy);
    await chat(saver).invoke({ messages: ["my secret"] }, config);
    const before = await textsOf(saver, copy);

    await expect(saver.deleteThread("t")).rejects.toMatchObject({
      reason: "InvalidRequest",
      written: "no",
      message: expect.stringContaining("'copy'") as string,
    });

    expect(await saver.getTuple(THREAD)).toBeDefined();
    expect(await textsOf(saver, copy)).toEqual(before);
    await saver.deleteThread("copy");
    await saver.deleteThread("t");
    const history = await inPython(
      saver,
      `\n    result = repr([op.value for event in db.replay() for op in event.operations])`,
    );
    expect(history).not.toContain("my secret");
    expect(history).not.toContain("shared");
  });
});

test("the first example in the docs stores its thread in a directory", async () => {
  const page = readFileSync(join(ROOT, "docs/integrations/langgraph-js.md"), "utf8");
  const file = join(PACKAGE, "build/langgraph-js.ts");
  mkdirSync(join(PACKAGE, "build"), { recursive: true });
  writeFileSync(file, /^```ts\n(.*?)^```$/ms.exec(page)?.[1] ?? "");
  const directory = temporaryDirectory();

  await runTypeScript(file, directory);

  const command = ["-P", "-m", "statehouse.cli", "--url", join(directory, ".agent-data")];
  const { stdout } = await run(PYTHON, [...command, "threads", "user_id=u217"]);
  expect(stdout).toContain("scout");
  rmSync(directory, { recursive: true });
});

test("a graph keeps the state that it does not declare", async () => {
  const fetch = repeating(alternating());
  const checkpointer = newSaver({ fetch });
  const WithCart = Annotation.Root({ ...MessagesAnnotation.spec, cart: Annotation<string[]>() });
  const shop = new StateGraph(WithCart)
    .addNode("add", () => ({ cart: ["shoes"] }))
    .addEdge(START, "add")
    .compile({ checkpointer });
  await shop.invoke({ messages: ["Add the shoes"] }, THREAD);
  for (const text of ["Hello?", "Anyone?"]) {
    await chat(checkpointer).invoke({ messages: [text] }, THREAD);
  }
  const { values } = await shop.getState(THREAD);
  expect([values.cart, values.messages.length]).toEqual([["shoes"], 5]);
  const records = await checkpointer.client
    .scan("t", { prefix: "langgraph/checkpoint/" })
    .toArray();
  expect(new Set(records.map(({ version }) => version))).toEqual(new Set([1]));
});

test("set-up code that was written for PostgresSaver works", async () => {
  const { url, token } = gateway;
  await using saver = StatehouseSaver.fromConnString(url, { token, namespace: "set-up" });
  await saver.setup();
  const graph = new StateGraph(MessagesAnnotation)
    .addNode("answer", () => ({}))
    .addEdge(START, "answer")
    .compile({ checkpointer: saver });
  await graph.invoke({ messages: ["Hello"] }, THREAD);
  expect((await graph.getState(THREAD)).values.messages).toHaveLength(1);
  expect(saver.client.namespace).toBe("set-up");
});

test("a put whose response was lost learns that its thread was deleted since", async () => {
  const client = connect();
  const fetch = withFaults(
    (send) => send(),
    async (send) => {
      await send();
      await new StatehouseSaver(client).deleteThread("t");
      throw new Error("lost");
    },
  );
  const saver = new StatehouseSaver(connect({ fetch, namespace: client.transport.namespace }));
  const metadata = { source: "loop" as const, step: 0, parents: {} };
  const checkpoint = (n: number) => ({ ...emptyCheckpoint(), channel_values: { n } });
  const parent = await saver.put(THREAD, checkpoint(1), metadata, {});
  await expect(saver.put(parent, checkpoint(2), metadata, {})).rejects.toThrow(ThreadDeletedError);
  expect(await saver.getTuple(THREAD)).toBeUndefined();
});
