/** The README's two refunds, as printed, under overlaps, repeats and a hostile customer. */
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, test, vi } from "vitest";
import { chatHandler } from "../../src/ai-sdk/index.js";
import { Chat, ConflictError, ThreadDeletedError } from "../../src/index.js";
import { connect, PACKAGE } from "../helpers.js";
import { buyers, get, held, loadRoute, model, post, script, settle, Tab } from "./application.js";

const client = connect();
const route = await loadRoute(client);

beforeEach(() => {
  script.length = 0;
  vi.spyOn(console, "error").mockImplementation(() => {});
});
afterEach(settle);

const refund = (order: string) => ({ tool: "refund", input: { order } });
const refundsOf = async (order: string, from = client) =>
  (await from.getState("refunds", order)).version;

/** Return the README's turn as a function of a client and a model, and of a bank if it pays. */
async function loadTurn(name: "turn" | "payment") {
  const readme = readFileSync(join(PACKAGE, "README.md"), "utf8");
  const blocks = Array.from(readme.matchAll(/^```ts\n(.*?)^```$/gms), ([, block]) => block!);
  let turn = blocks.find((block) => block.includes("chat.turn()"))!;
  if (name === "payment") {
    const [payment] = readme.match(/^\/\/ In the refund tool.*?(?=^```$)/ms)!;
    turn = turn
      .replace('turn.put("refunds"', (put) => payment + put)
      .replace('const user = "ben";', "")
      .replace('"orders", "1043"', '"orders", bought');
  }
  const lines = turn.split("\n");
  const imports = lines.filter((line) => line.startsWith("import"));
  const body = lines.filter((line) => !/^(import|console)/.test(line));
  const file = join(PACKAGE, `build/recipes/${name}.ts`);
  mkdirSync(join(file, ".."), { recursive: true });
  const more = name === "payment" ? ', bank, user = "ben", bought = "1043"' : "";
  const source = [...imports, `export default async (client, model${more}) => {`, ...body, "}"];
  writeFileSync(file, source.join("\n"));
  return (await import(file)).default;
}

/** Return a client whose first two reads of a refund are answered only once both were served. */
function overlapping(namespace: string) {
  const both = held(undefined);
  let served = 0;
  const waiting = async (url: string, init: RequestInit) => {
    const response = await fetch(url, init);
    if (String(init.body).includes('"agent_id":"refunds"') && ++served <= 2) {
      if (served === 2) both.release();
      await both.wait();
    }
    return response;
  };
  return connect({ namespace, fetch: waiting });
}

describe("the turn", async () => {
  const turn = await loadTurn("turn");

  test("refunds once if it is repeated, or if the model calls the tool twice at once", async () => {
    const own = connect();
    script.push([refund("1043"), refund("1043")], "Done", refund("1043"), "Done");
    await turn(own, model);
    await turn(own, model);
    const messages = JSON.stringify(await new Chat("ben/support", own).messages());
    expect(messages.match(/refunded \$80/g)).toHaveLength(1);
    expect(await refundsOf("1043", own)).toBe(1);
  });

  test("refunds once if two overlap", async () => {
    const own = overlapping(connect().transport.namespace);
    script.push(refund("1043"), refund("1043"), "Done");
    const results = await Promise.allSettled([turn(own, model), turn(own, model)]);
    const errors = results.flatMap((result) => (result.status === "rejected" ? result.reason : []));
    expect(errors).toEqual([expect.any(ConflictError)]);
    expect(await refundsOf("1043", own)).toBe(1);
  });

  test("does not refund another customer's order", async () => {
    const own = connect();
    await own.put("orders", "7", { user: "ada", price: 9000 });
    script.push(refund("7"), "Done");
    await turn(own, model);
    expect(await refundsOf("7", own)).toBe(0);
  });

  test("does not bring back a chat that was erased during the model call", async () => {
    const own = connect();
    const chat = new Chat("ben/support", own, { eraseOnDelete: true });
    script.push(() => chat.delete().then(() => refund("1043")));
    await expect(turn(own, model)).rejects.toThrow(ThreadDeletedError);
    expect(await chat.messages()).toEqual([]);
  });
});

describe("the payment", async () => {
  const turn = await loadTurn("payment");

  /** Return a bank that answers its first requests only once `count` have arrived. */
  function bankFor(count: number) {
    const all = held(undefined);
    const keys: string[] = [];
    const pay = async (_order: string, { idempotencyKey }: { idempotencyKey: string }) => {
      if (keys.push(idempotencyKey) === count) all.release();
      await all.wait();
    };
    return { keys, refund: pay };
  }

  test("pays with one key if two turns for one order overlap", async () => {
    const [own, bank] = [connect(), bankFor(2)];
    script.push(refund("1043"), refund("1043"), "Done");
    await Promise.allSettled([turn(own, model, bank), turn(own, model, bank)]);
    expect(bank.keys).toEqual(["refund-1043", "refund-1043"]);
    expect(await own.get("stats", "refunds")).toBe(1);
  });

  test("pays with one key if its step was lost", async () => {
    const [own, bank] = [connect(), bankFor(1)];
    const dying = connect({
      namespace: own.transport.namespace,
      fetch: (url: string, init: RequestInit) =>
        bank.keys.length > 0 ? Promise.reject(new Error("killed")) : fetch(url, init),
      timeoutMs: 3000,
    });
    script.push(refund("1043"), refund("1043"), "Done");
    await expect(turn(dying, model, bank)).rejects.toThrow();
    await turn(own, model, bank);
    expect(bank.keys).toEqual(["refund-1043", "refund-1043"]);
    expect(await own.get("stats", "refunds")).toBe(1);
  });

  test("pays each of eight customers who share the counter once", async () => {
    const [own, bank] = [connect(), bankFor(8)];
    const orders = Array.from({ length: 8 }, (_, index) => String(index));
    const modelFor = (order: string) => {
      const replies = [refund(order), "Done"];
      const doGenerate = (options: unknown) => {
        script.unshift(replies.shift() ?? new Error("the model was asked again"));
        return (model as any).doGenerate(options);
      };
      return { ...(model as object), doGenerate };
    };
    await Promise.all(orders.map((order) => turn(own, modelFor(order), bank, `u${order}`, order)));
    expect(bank.keys.toSorted()).toEqual(orders.map((order) => `refund-${order}`));
    expect(await own.get("stats", "refunds")).toBe(8);
  });
});

describe("the route", () => {
  async function askForRefund(order: string, user = "ben") {
    const tab = await Tab.open(route, undefined, user);
    script.push(refund(order));
    await tab.sendMessage({ text: `Refund order ${order}` });
    return tab;
  }

  async function approve(tab: Tab) {
    script.push("Done");
    await tab.decide(true);
    return tab.calls.at(-1).output;
  }

  test("refunds once after Regenerate, and in a second chat", async () => {
    const tab = await askForRefund("1");
    expect(await approve(tab)).toBe("refunded");
    script.push(refund("1"));
    await tab.regenerate();
    expect(await approve(tab)).toBe("already refunded");
    expect(await approve(await askForRefund("1"))).toBe("already refunded");
    expect(await refundsOf("1")).toBe(1);
  });

  test("refunds once if two chats approve at once, and the loser can try again", async () => {
    const tabs = [await askForRefund("2"), await askForRefund("2")];
    const slow = overlapping(client.transport.namespace);
    const reads = vi.spyOn(client, "getState").mockImplementation(slow.getState.bind(slow));
    script.push("Done");
    await Promise.all(tabs.map((tab) => tab.decide(true)));
    reads.mockRestore();
    const losers = tabs.filter((tab) => tab.error);
    expect(losers).toHaveLength(1);
    script.push(refund("2"));
    await losers[0]!.regenerate();
    expect(await approve(losers[0]!)).toBe("already refunded");
    expect(await refundsOf("2")).toBe(1);
  });

  test("refuses the application's own agent as a chat, and a user with NUL", async () => {
    await client.put("chat/settings", "model", "large");
    const messages = [{ id: "x", role: "user", parts: [{ type: "text", text: "Hi" }] }];
    expect((await post(route, { id: "settings", messages }, "mallory")).status).toBe(403);
    expect(await client.keys("chat/settings").toArray()).toEqual(["model"]);
    const planted = chatHandler(client, { user: () => "ada\0", answer: () => ({ model }) });
    await expect(post(planted, { id: "planted", messages })).rejects.toThrow("NUL");
  });

  test("gives a hostile customer neither another's order nor another's chat", async () => {
    buyers.set("3", "ben");
    const bens = await askForRefund("3");
    expect(await approve(await askForRefund("3", "mallory"))).toBe("no such order");
    const messages = [{ id: "x", role: "user", parts: [{ type: "text", text: "Hi" }] }];
    expect((await get(route, bens.id, "mallory")).status).toBe(403);
    expect((await post(route, { id: bens.id, messages }, "mallory")).status).toBe(403);
    expect(await approve(bens)).toBe("refunded");
    await new Chat(bens.id, client).delete();
    expect((await post(route, { id: bens.id, messages }, "mallory")).status).toBe(403);
    expect((await get(route, bens.id, "ben")).status).toBe(200);
  });
});
