import { mkdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { type BaseStore, InMemoryStore, type SearchItem } from "@langchain/langgraph-checkpoint";
import { describe, expect, it, onTestFinished } from "vitest";
import { InvalidRequestError, InvalidValueError } from "../../src/index.js";
import { StatehouseStore } from "../../src/langgraph/index.js";
import {
  connect,
  gateway,
  PACKAGE,
  python,
  ROOT,
  runTypeScript,
  temporaryDirectory,
} from "../helpers.js";

const WORDS = ["tea", "coffee", "cat", "dog"];
const vectorOf = (text: string) => WORDS.map((word) => text.split(word).length - 1 + 0.01);

class Model {
  model = "words";
  documents: string[][] = [];
  queries: string[] = [];

  async embedDocuments(texts: string[]) {
    this.documents.push(texts);
    return texts.map(vectorOf);
  }

  async embedQuery(text: string) {
    this.queries.push(text);
    return vectorOf(text);
  }
}

/** A linear congruential generator, so that every run makes the same operations. */
function chooser(seed: number) {
  let state = seed;
  return <T>(options: readonly T[]): T => {
    state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
    return options[(state >>> 16) % options.length]!;
  };
}

const content = ({ namespace, key, value }: SearchItem) => ({ namespace, key, value });
const unordered = (items: SearchItem[]) =>
  items.map((item) => JSON.stringify(content(item))).sort();
const keysOf = (items: SearchItem[]) => items.map(({ key }) => key);

it("compares a Date only with times", async () => {
  const store = new StatehouseStore(connect());
  for (const due of ["", "2026-03-01", "2026-04-01"]) await store.put(["bills"], due, { due });
  const filter = { due: { $lt: new Date("2026-04-01") } };
  expect(keysOf(await store.search(["bills"], { filter }))).toEqual(["2026-03-01"]);
});

describe("gives the results of InMemoryStore", () => {
  const NAMESPACES = [["a"], ["a", "b"], ["a", "b", "c"], ["a", "é/%"], ["b", "b"], ["c d", "c"]];
  const KEYS = ["k", "", "x/y", "🙂"];
  const FILTERS = [
    undefined,
    { tag: "red" },
    { done: true, tag: { $ne: "red" } },
    { size: { $gt: 1, $lte: 10 } },
    { size: { $gte: 2.5 } },
    { size: { $lt: 10 }, tag: { $eq: "blue" } },
    { tag: { $in: ["red", "green"] } },
    { size: { $nin: [1, 10] } },
  ];

  it("for random operations", async () => {
    const choose = chooser(1);
    const stores: BaseStore[] = [new StatehouseStore(connect()), new InMemoryStore()];
    const compare = async (operation: (store: BaseStore) => Promise<unknown>) => {
      const [ours, expected] = await Promise.all(stores.map(operation));
      expect(ours).toEqual(expected);
    };
    // InMemoryStore keeps listing a namespace whose items were all deleted.
    const kept = { tag: "kept", size: 0, done: false };
    for (const store of stores) {
      await store.batch(NAMESPACES.map((namespace) => ({ namespace, key: "kept", value: kept })));
    }
    for (let round = 0; round < 40; round++) {
      const [namespace, key] = [choose(NAMESPACES), choose(KEYS)];
      const value = choose([true, true, true, false])
        ? { tag: choose(["red", "blue"]), size: choose([1, 2.5, 10]), done: choose([true, false]) }
        : null;
      await compare(async (store) => {
        const before = store.batch([
          { namespace, key, value },
          { namespace, key },
        ]);
        // InMemoryStore changes the item that it has returned, so only its presence is comparable.
        const existed = (await before)[1] !== null;
        const item = await store.get(namespace, key);
        return [existed, item && content(item)];
      });
      const [prefix, filter] = [choose([[], ...NAMESPACES]), choose(FILTERS)];
      await compare(async (store) => unordered(await store.search(prefix, { filter, limit: 99 })));
      const listing = {
        ...choose([{}, { prefix: ["a"] }, { prefix: ["*", "b"] }]),
        ...choose([{}, { suffix: ["c"] }, { suffix: ["b", "*"] }]),
        maxDepth: choose([undefined, 1, 2]),
        ...choose([{}, { limit: 2 }, { offset: 1 }]),
      };
      await compare((store) => store.listNamespaces(listing));
    }
  });

  it("for random filters", async () => {
    const choose = chooser(2);
    const stores: BaseStore[] = [new StatehouseStore(connect()), new InMemoryStore()];
    // The stores of LangGraph.js differ on missing fields and mixed types, so each field has one.
    const day = (number: number) => new Date(Date.UTC(2026, 2, number));
    const choices = {
      size: [-3, 0, 0.1, 5, 40, 1e30],
      tag: ["", "red", "5", "é", "🙂", day(1).toISOString()],
      $type: [true, false],
    };
    const fields = ["size", "tag", "$type"] as const;
    const pick = (field: (typeof fields)[number]) => choose<unknown>(choices[field]);
    const puts = Array.from({ length: 30 }, (_, key) => ({
      namespace: ["wares"],
      key: String(key),
      value: Object.fromEntries(fields.map((field) => [field, pick(field)])),
    }));
    for (const store of stores) await store.batch(puts);
    const condition = () => {
      const field = choose(fields);
      const orders = field === "tag" ? [] : ["$gt", "$gte", "$lt", "$lte"];
      const name = choose(["", "$eq", "$ne", "$in", "$nin", ...orders]);
      const list = [pick(field), pick(field)].slice(choose([0, 0, 1, 2]));
      const operand = name.endsWith("in") ? list : pick(field);
      return { [field]: name ? { [name]: operand } : operand };
    };
    const filters = Array.from({ length: 150 }, () => ({ ...condition(), ...condition() }));
    const searches = filters.map((filter) => ({ namespacePrefix: ["wares"], filter, limit: 99 }));
    const [ours, expected] = await Promise.all(
      stores.map(async (store) => ((await store.batch(searches)) as SearchItem[][]).map(unordered)),
    );
    expect(ours).toEqual(expected);
    expect(expected!.filter((items) => items.length > 0).length).toBeGreaterThan(75);
  });

  it("for a semantic search", async () => {
    const index = () => ({ dims: 4, embeddings: new Model() as any, fields: ["text", "notes[*]"] });
    const [ours, expected] = await Promise.all(
      [
        new StatehouseStore(connect(), { index: index() }),
        new InMemoryStore({ index: index() }),
      ].map(async (store) => {
        await store.put(["u"], "drinks", { text: "tea tea coffee", kind: 1 });
        await store.put(["u"], "pets", { text: "dog", notes: ["cat cat tea", "dog"], kind: 1 });
        await store.put(["u", "v"], "title", { text: "tea", title: "dog cat", kind: 2 }, ["title"]);
        const options = [{}, { limit: 1, offset: 1 }, { filter: { kind: 1 } }];
        const searches = ["tea", "cat"].flatMap((query) =>
          options.map((option) => store.search(["u"], { query, ...option })),
        );
        return Promise.all(searches);
      }),
    );
    expect(ours!.map(keysOf)).toEqual(expected!.map(keysOf));
    const scores = expected!.flat().map(({ score }) => expect.closeTo(score!, 3));
    expect(ours!.flat().map(({ score }) => score)).toEqual(scores);
  });
});

it("embeds each text once, and also an item that was edited without the store", async () => {
  const [client, model] = [connect(), new Model()];
  const store = new StatehouseStore(client, { index: { dims: 4, embed: model, fields: ["text"] } });
  await store.batch([
    { namespace: ["u"], key: "a", value: { text: "tea" } },
    { namespace: ["u"], key: "b", value: { text: "dog \ud83d" } },
    { namespace: ["u"], key: "c", value: { text: "cat" }, index: false },
  ]);
  await client.put("store/u", ":a", { text: "cat" });
  expect(keysOf(await store.search(["u"], { query: "cat \ud83d" }))).toEqual(["a", "b"]);
  expect(model).toMatchObject({ documents: [["tea", "dog �"], ["cat"]], queries: ["cat �"] });
});

it("finds the items of a renamed model, beside an edit that the model refuses", async () => {
  const client = connect();
  const embed = (texts: string[]) => {
    if (texts.some((text) => text.length > 100)) throw new Error("too long");
    return texts.map(vectorOf);
  };
  const storeOf = (model: string) =>
    new StatehouseStore(client, { index: { dims: 4, embed, model, fields: ["text"] } });
  await storeOf("old").put(["u"], "a", { text: "tea" });
  await client.put("store/u", ":b", { text: "cat" });
  await client.put("store/u", ":c", { text: "cat ".repeat(100) });
  expect(keysOf(await storeOf("new").search(["u"], { query: "cat" }))).toEqual(["b", "a"]);
});

it("writes nothing if the model fails", async () => {
  const client = connect();
  for (const embed of [() => [], () => [[1]], () => Promise.reject(new Error("quota"))]) {
    const store = new StatehouseStore(client, { index: { dims: 4, embed } });
    await expect(store.put(["u"], "a", {})).rejects.toThrow(/0 vectors|valid vectors|quota/);
    expect(await store.get(["u"], "a")).toBeNull();
  }
});

it("returns values unchanged, or rejects them", async () => {
  const store = new StatehouseStore(connect());
  const value = {
    cut: "🙂".slice(0, 1),
    id: 2n ** 70n,
    large: 2 ** 60,
    text: "x".repeat(1_500_000),
  };
  await store.put(["u"], "a", value);
  const first = (await store.get(["u"], "a"))!;
  expect(first.value).toEqual(value);
  await store.put(["u"], "a", {});
  const second = (await store.get(["u"], "a"))!;
  expect(second.createdAt).toEqual(first.createdAt);
  expect(second.updatedAt.getTime()).toBeGreaterThanOrEqual(first.updatedAt.getTime());
  await expect(store.put(["u"], "a", { map: new Map() })).rejects.toThrow(InvalidValueError);
  await expect(store.put(["u"], "a", [1])).rejects.toThrow(InvalidRequestError);
  await expect(store.put(["u"], "a", undefined as any)).rejects.toThrow(InvalidRequestError);
  await expect(store.put(["a.b"], "a", {})).rejects.toThrow(/periods/);
  expect(await store.search(["u"], { limit: Infinity })).toEqual([second]);
});

it("gives items the default TTL, or their own", async () => {
  const store = new StatehouseStore(connect(), {
    ttl: { defaultTtl: 1 / 60, refreshOnRead: false },
  });
  await store.put(["u"], "forever", {}, undefined, { ttl: null });
  await store.put(["u"], "hour", {}, undefined, { ttl: 60 });
  await store.put(["u"], "second", {});
  await expect
    .poll(async () => keysOf(await store.search(["u"])), { timeout: 100_000, interval: 300 })
    .toEqual(["hour", "forever"]);
});

it("neither writes twice nor sees its own write if every first response is lost", async () => {
  const answered = new Set<string | null>();
  const client = connect({
    async fetch(url, init) {
      const response = await fetch(url, init);
      const key = new Headers(init.headers).get("idempotency-key");
      if (key === null || answered.has(key)) return response;
      answered.add(key);
      throw new TypeError("connection reset");
    },
  });
  const store = new StatehouseStore(client);
  const item = { namespace: ["u"], key: "a" };
  expect(await store.batch([item, { ...item, value: { n: 1 } }])).toEqual([null, undefined]);
  expect(await client.getState("store/u", ":a")).toMatchObject({ version: 1, value: { n: 1 } });
});

it("shares items and vectors with the Python store", async () => {
  const client = connect();
  const store = new StatehouseStore(client, { index: { dims: 4, embeddings: new Model() } });
  await store.put(["u", "é"], "js", { text: "dog" });
  const code = `
import sys
from statehouse.integrations.langgraph import StatehouseStore
embed = lambda texts: [[text.count(word) + 0.01 for word in ${JSON.stringify(WORDS)}] for text in texts]
index = {"embed": embed, "dims": 4, "model": "words"}
with StatehouseStore(sys.argv[1], namespace=sys.argv[2], index=index) as store:
    store.put(("u", "é"), "python", {"text": "tea"})
    print([item.key for item in store.search(("u", "é"), query="dog")])`;
  const output = await python(code, gateway.directory, client.transport.namespace);
  expect(output.trim()).toBe("['js', 'python']");
  expect(keysOf(await store.search(["u", "é"], { query: "tea" }))).toEqual(["python", "js"]);
});

it("runs the examples of the guide", async () => {
  const guide = readFileSync(join(ROOT, "docs/integrations/langgraph-js.md"), "utf8");
  const blocks = Array.from(guide.matchAll(/^```ts\n(.*?)^```$/gms), ([, code]) => code);
  const [file, directory] = [join(PACKAGE, "build/langgraph-guide.ts"), temporaryDirectory()];
  onTestFinished(() => rmSync(directory, { recursive: true }));
  mkdirSync(join(PACKAGE, "build"), { recursive: true });
  writeFileSync(file, blocks.join("\n"));
  expect(await runTypeScript(file, directory)).toContain("London");
});

it.each([
  [{ $or: [{ size: 1 }, { size: 2 }] }, "there is no $or"],
  [{ $not: { size: 1 } }, "there is no $not"],
  [{ size: { $regex: "a" } }, "Unsupported operator"],
  [{ size: { $lt: null } }, "needs a number"],
  [{ size: { $in: "ab" } }, "needs a list"],
  [{ size: { $exists: "false" } }, "needs True or False"],
  [{ box: { size: { $gt: 1 } } }, "'box.size'"],
])("a filter without a meaning is refused: %j", async (filter, message) => {
  const search = new StatehouseStore(connect()).search(["wares"], { filter });
  await expect(search).rejects.toThrow(InvalidRequestError);
  await expect(search).rejects.toThrow(message);
});
