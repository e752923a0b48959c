import { describe, expect, test } from "vitest";
import { ConflictError, InvalidRequestError, type Transaction } from "../src/index.js";
import { connect, gateway, python } from "./helpers.js";

describe("state", () => {
  test("values read back as they were written, in TypeScript and in Python", async () => {
    const client = connect({ namespace: `a/b c?é-${crypto.randomUUID()}` });
    const value = { id: 2n ** 64n + 1n, float: 2 ** 60, zero: -0, text: "😀\0", none: null };
    await client.put("a", "json", value);
    await client.put("a", "bytes", Uint8Array.of(0, 255));
    await client.put("a", "null", null);
    const records = await client.getMany("a", ["null", "json", "missing", "bytes", "null"]);
    const values = [null, value, undefined, Uint8Array.of(0, 255), null];
    expect(records.map((record) => record.value)).toStrictEqual(values);
    const code = `
import sys, statehouse
with statehouse.Statehouse(*sys.argv[1:]) as client:
    value = client.get("a", "json")
    print(value["id"] == 2**64 + 1, value["float"] == 2**60, client.get("a", "bytes"))`;
    expect(await python(code, gateway.directory, client.namespace)).toBe(
      "True True b'\\x00\\xff'\n",
    );
  });

  test("the past stays readable", async () => {
    const client = connect();
    const { commitTs } = await client.put("a", "k", "old");
    expect((await client.delete("a", "k")).version).toBe(2);
    expect(await client.getState("a", "k")).toMatchObject({ exists: false, version: 2 });
    expect(await client.get("a", "k", { at: commitTs })).toBe("old");
    expect(await client.get("a", "k", { version: 1 })).toBe("old");
    expect(await client.keys("a", { at: commitTs }).toArray()).toEqual(["k"]);
    expect(await client.search("a", "old", { at: commitTs })).toMatchObject([{ key: "k" }]);
    await expect(client.get("a", "k", { at: new Date(0) })).rejects.toThrow(InvalidRequestError);
  });

  test("all pages of a listing are from one snapshot", async () => {
    const client = connect();
    const keys = Array.from({ length: 1200 }, (_, index) => String(1000 + index));
    for (const part of [keys.slice(0, 600), keys.slice(600)]) {
      await client.transact((tx) => part.map((key) => tx.put("a", key, key)));
    }
    const values = [];
    for await (const { value } of client.scan("a")) {
      if (values.push(value) === 1) await client.delete("a", "2199");
    }
    expect(values).toEqual(keys);
    expect(await client.keys("a", { limit: 1001 }).toArray()).toEqual(keys.slice(0, 1001));
    const range = { prefix: "11", after: "1102", reverse: true };
    expect(await client.keys("a", range).toArray()).toEqual(["1101", "1100"]);
  });

  test("a query lists the records of many agents, from one snapshot", async () => {
    const client = connect();
    const numbers = Array.from({ length: 1200 }, (_, index) => index);
    for (const part of [numbers.slice(0, 600), numbers.slice(600)]) {
      await client.transact((tx) => part.map((n) => tx.put(`claim/${n % 3}`, `k${n}`, { n })));
    }
    const where = { n: { $gte: 100 } };
    const order = { orderBy: "n", descending: true };
    const found = [];
    for await (const row of client.query<{ n: number }>("claim/", { where, ...order })) {
      if (found.push(row) === 1) await client.delete("claim/1", "k100");
    }
    expect(found.map(({ value }) => value.n)).toEqual(numbers.slice(100).reverse());
    const { cursor, servedAt } = found[0] ?? expect.unreachable();
    const next = await client.query("claim/", { where, ...order, cursor, limit: 1 }).toArray();
    expect(next).toMatchObject([{ agentId: "claim/1", key: "k1198" }]);
    expect(await client.count("claim/", { where })).toBe(1099);
    expect(await client.count("claim/", { where, at: servedAt })).toBe(1100);
    const unset = { where: { user: undefined } };
    await expect(client.count("claim/", unset)).rejects.toThrow(InvalidRequestError);
  });

  test("a Date bounds only times, and a count names the commit of its rows", async () => {
    const client = connect();
    const dues = ["2026-03-01", "2026-04-01T01:00+02:00", "2026-03-01", "2026-04-01", ""];
    await client.transact((tx) => dues.map((due, n) => tx.put(`bill/${n}`, "bill", { due, n })));
    const where = { due: { $lt: new Date("2026-04-01") } };
    const { count, servedAt } = await client.count("bill/", { where, withServedAt: true });
    await client.delete("bill/0", "bill");
    const order = { orderBy: ["due", "n"], descending: [false, true] };
    const rows = await client.query("bill/", { where, ...order, at: servedAt }).toArray();
    expect([count, ...rows.map((row) => row.agentId)]).toEqual([3, "bill/2", "bill/0", "bill/1"]);
    const empty = client.query("none/", { at: servedAt });
    expect([await empty.toArray(), empty.servedAt]).toEqual([[], servedAt]);
  });
});

describe("transact", () => {
  test("concurrent increments lose nothing", async () => {
    const client = connect();
    const increment = async (tx: Transaction) => {
      const count = ((await tx.get<number>("a", "count")) ?? 0) + 1;
      tx.put("a", "count", count);
      return count;
    };
    const counts = await Promise.all([1, 2, 3, 4, 5].map(() => client.transact(increment)));
    expect(counts.sort()).toEqual([1, 2, 3, 4, 5]);
  });

  test.each<[string, (tx: Transaction) => Promise<unknown>]>([
    ["get", (tx) => tx.get("a", "item/new")],
    ["scan", (tx) => tx.scan("a", { prefix: "item/" })],
    ["keys", (tx) => tx.keys("a", { prefix: "item/", limit: 2, reverse: true })],
  ])("a key that appears after %s is a conflict", async (_, read) => {
    const client = connect();
    await client.put("a", "item/1", 1);
    const run = async (tx: Transaction) => {
      await read(tx);
      await client.put("a", "item/new", 1);
      tx.put("b", "k", 1);
    };
    await expect(client.transact(run, { attempts: 1 })).rejects.toThrow(ConflictError);
    expect(await client.get("b", "k")).toBeUndefined();
  });

  test("concurrent first reads share a snapshot", async () => {
    const other = connect();
    await other.put("a", "k", 0);
    let previous: Promise<unknown> = Promise.resolve();
    const client = connect({
      namespace: other.namespace,
      fetch: (url, init) => {
        const response = previous.then(() => fetch(url, init));
        previous = response.then(() => other.put("a", "k", 1));
        return response;
      },
    });
    const values = await client.transact((tx) => Promise.all([tx.get("a", "k"), tx.get("a", "k")]));
    expect(values).toEqual([0, 0]);
    await previous;
  });

  test("reads see the transaction's writes, in the node's order", async () => {
    const client = connect();
    await client.transact((tx) => ["1", "2", "3", "😀"].map((key) => tx.put("a", key, 0)));
    const seen = await client.transact(async (tx) => {
      const value = { count: 1 };
      tx.put("a", "\uffff", value);
      value.count++;
      tx.delete("a", "1");
      expect(await tx.get("a", "\uffff")).toEqual({ count: 1 });
      expect(await tx.get("a", "1")).toBeUndefined();
      expect(await tx.keys("a", { limit: 2 })).toEqual(["2", "3"]);
      expect(await tx.keys("a", { after: "\uffff", reverse: true })).toEqual(["3", "2"]);
      return (await tx.scan("a")).map(({ key }) => key);
    });
    expect(seen).toEqual(await client.keys("a").toArray());
  });

  test("a function that throws writes nothing, and its transaction has ended", async () => {
    const client = connect();
    let leaked: Transaction | undefined;
    const run = (tx: Transaction) => {
      leaked = tx;
      tx.put("a", "k", 1);
      throw new Error("no");
    };
    await expect(client.transact(run)).rejects.toThrow("no");
    expect(() => leaked?.put("a", "k", 1)).toThrow("has ended");
    expect(await client.get("a", "k")).toBeUndefined();
  });
});
