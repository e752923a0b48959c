import { describe, expect, test } from "vitest";
import { Chat, ConflictError, type StepState } from "../src/index.js";
import { connect, gate } from "./helpers.js";

const done = [{ role: "assistant", content: "Done" }];

describe("the parallel tools of a step", () => {
  const cartOf = async (step: StepState) => (await step.get<string[]>("carts", "ben")) ?? [];

  test.each([
    ["get", cartOf],
    ["get in a helper", (step: StepState) => Promise.resolve(step).then(cartOf)],
    ["search", async (step: StepState) => (await step.search<any>("carts", "bag"))[0]?.value],
  ])("lose no update after a %s", async (_, read) => {
    const client = connect();
    await client.put("carts", "ben", ["bag"]);
    const step = new Chat("ben", client).step();
    const bothRead = gate(2);
    async function add(item: string) {
      const cart = await read(step);
      await bothRead.arrive();
      step.put("carts", "ben", [...cart, item]);
      return item;
    }
    const outcomes = await Promise.all([add("tea"), add("milk")].map((run) => run.catch((e) => e)));
    step.append(done);
    await step.commit();
    const added = outcomes.filter((outcome) => !(outcome instanceof ConflictError));
    expect(added).toHaveLength(1);
    expect(await client.get("carts", "ben")).toEqual(["bag", ...added]);
  });

  test("all count if they read again after a conflict", async () => {
    const client = connect();
    const step = new Chat("ben", client).step();
    const items = ["bread", "jam", "milk", "tea"];
    const allRead = gate(items.length);
    async function add(item: string): Promise<void> {
      const cart = await cartOf(step);
      await allRead.arrive();
      try {
        step.put("carts", "ben", [...cart, item].sort());
      } catch {
        await add(item);
      }
    }
    await Promise.all(items.map(add));
    step.append(done);
    await step.commit();
    expect(await client.get("carts", "ben")).toEqual(items);
  });

  test("build on each other, and their caller may overwrite the key", async () => {
    const client = connect();
    const step = new Chat("ben", client).step();
    async function add(item: string) {
      step.put("carts", "ben", [...(await cartOf(step)), item]);
      step.put("carts", "last", item);
      step.increment("stats", "additions");
    }
    await cartOf(step);
    await Promise.all(["tea", "milk"].map(add));
    await add("jam");
    step.put("carts", "copy", await cartOf(step));
    await add("bread");
    step.put("carts", "ben", ["first"]);
    step.put("carts", "ben", []);
    step.append(done);
    await step.commit();
    expect(await client.get("carts", "copy")).toHaveLength(3);
    expect(await client.get("carts", "ben")).toEqual([]);
  });
});

test.each(["transaction", "step"])("a %s's search shows its deletes and puts", async (kind) => {
  const client = connect();
  for (const key of "abcd") await client.put("ada", key, `tea ${key}`);
  async function run(block: Pick<StepState, "search" | "put" | "delete">) {
    const [first, second, third, fourth] = (await block.search("ada", "tea")).map(({ key }) => key);
    block.delete("ada", first as string);
    block.put("ada", second as string, "coffee");
    expect(await block.search("ada", "tea", { limit: 2 })).toMatchObject([
      { key: second, value: "coffee" },
      { key: third, value: `tea ${third}` },
    ]);
    expect(await block.search("ada", "tea", { offset: 2 })).toMatchObject([{ key: fourth }]);
  }
  await (kind === "step" ? run(new Chat("ben", client).step()) : client.transact(run));
});

test.each(["transaction", "step"])(
  "a %s's search returns no hit that fails where",
  async (kind) => {
    const client = connect();
    for (const [price, key] of [..."abcd"].entries()) await client.put("ada", key, { tea: price });
    const range = { where: { tea: { $gte: 2 } }, limit: 1 };
    expect(await client.search("ada", "tea", range)).toMatchObject([{ key: "c" }]);
    async function run(block: Pick<StepState, "search" | "put" | "delete">) {
      block.put("ada", "a", { tea: 1 });
      block.delete("ada", "c");
      expect(await block.search("ada", "tea", range)).toMatchObject([{ key: "d" }]);
      block.put("ada", "d", { tea: 0 });
      await expect(block.search("ada", "tea", range)).rejects.toThrow("uncommitted value");
    }
    await (kind === "step" ? run(new Chat("ben", client).step()) : client.transact(run));
  },
);

test("a search shows the counts that the commit will store", async () => {
  const client = connect();
  for (const key of ["stored", "put", "deleted"]) await client.put("stock", key, 5);
  await client.transact(async (tx) => {
    tx.put("stock", "put", 20);
    tx.delete("stock", "deleted");
    for (const key of ["stored", "put", "deleted", "stored"]) tx.increment("stock", key, 2);
    const hits = await tx.search("stock", "5");
    const found = Object.fromEntries(hits.map(({ key, value }) => [key, value]));
    expect(found).toEqual({ stored: 9, put: 22, deleted: 2 });
  });
});
