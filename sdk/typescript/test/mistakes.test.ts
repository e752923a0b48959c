/** Mistakes that no compiler stops in plain JavaScript write nothing. */
import { describe, expect, test } from "vitest";
import { chatHandler } from "../src/ai-sdk/index.js";
import { Chat, InvalidRequestError, Statehouse, type StepState } from "../src/index.js";
import { StatehouseSaver, StatehouseStore } from "../src/langgraph/index.js";
import { connect, gateway } from "./helpers.js";

const HELLO = [{ role: "user", content: "Hello." }];

async function add(state: StepState, key: string, amount: number): Promise<void> {
  state.put("bank", key, (await state.get<number>("bank", key))! + amount);
}

/** Leave a promise unawaited. A program would see its error as an unhandled rejection. */
function forget(promise: Promise<unknown>): void {
  promise.catch(() => {});
}

const RUNNERS = {
  transaction: (client: Statehouse, run: (state: StepState) => Promise<unknown>) =>
    client.transact(run),
  step: async (client: Statehouse, run: (state: StepState) => Promise<unknown>) => {
    const step = new Chat("c", client).step();
    step.append(HELLO);
    await run(step);
    await step.commit().catch(() => step.commit()); // A refusal is final.
  },
};

const FORGOTTEN: Record<string, (state: StepState) => Promise<void>> = {
  "a helper": async (state) => {
    await add(state, "ada", -30);
    forget(add(state, "ben", 30));
  },
  "every helper": async (state) => {
    for (const key of ["ada", "ben"]) forget(add(state, key, 30));
  },
  "a helper that reads an own write": async (state) => {
    await add(state, "ada", -30);
    forget(add(state, "ada", 30));
  },
  "a helper that is slow to write": async (state) => {
    await add(state, "ada", -30);
    const slowly = async () => {
      for (let hop = 0; hop < 50; hop++) await undefined;
      state.put("bank", "ben", 30);
    };
    forget(slowly());
  },
  "a search": async (state) => {
    await add(state, "ada", -30);
    forget(state.search("bank", "word"));
  },
};

describe.each(Object.entries(RUNNERS))("a %s", (_, runIn) => {
  async function bank() {
    const client = connect();
    await Promise.all([client.put("bank", "ada", 100), client.put("bank", "ben", 0)]);
    const balances = () => Promise.all([client.get("bank", "ada"), client.get("bank", "ben")]);
    return { client, balances };
  }

  test.each(Object.entries(FORGOTTEN))("that does not await %s is refused", async (_, run) => {
    const { client, balances } = await bank();
    await expect(runIn(client, run)).rejects.toThrow("An `await` is probably missing");
    expect(await balances()).toEqual([100, 0]);
  });

  test("commits after parallel reads, and after a read whose error was caught", async () => {
    const { client, balances } = await bank();
    await runIn(client, async (state) => {
      await expect(state.get("bank", "")).rejects.toThrow(InvalidRequestError);
      await Promise.all([add(state, "ada", -30), add(state, "ben", 30)]);
    });
    expect(await balances()).toEqual([70, 30]);
  });
});

describe("an unknown option", () => {
  const client = connect();
  const chat = new Chat("c", client);
  const store = new StatehouseStore(client);
  const CALLS: Record<string, (options: any) => unknown> = {
    put: (options) => client.put("a", "k", 1, options),
    delete: (options) => client.delete("a", "k", options),
    transact: (options) => client.transact((tx) => tx.put("a", "k", 1), options),
    "tx.put": (options) => client.transact((tx) => tx.put("a", "k", 1, options)),
    "tx.increment": (options) => client.transact((tx) => tx.increment("a", "k", 1, options)),
    "tx.delete": (options) => client.transact((tx: any) => tx.delete("a", "k", options)),
    fork: (options) => client.fork("a", "b", options),
    merge: (options) => client.merge("b", "a", options),
    erase: (options) => client.erase("a", { everything: true, ...options }),
    call: (options) => client.transport.call("chats/delete", { chat_id: "c" }, options),
    "chat.append": (options) => chat.append(HELLO, options),
    "chat.turn": (options) => chat.turn(options),
    "chat.delete": (options) => chat.delete(options),
    "step.put": (options) => chat.step().put("a", "k", 1, options),
    "step.increment": (options) => chat.step().increment("a", "k", 1, options),
    "step.delete": (options) => chat.step().delete("a", "k", options),
    "step.append": (options) => chat.step().append(HELLO, options),
    "step.commit": (options) => chat.step().commit(options),
    "turn.append": (options) => chat.turn().append(HELLO, options),
    "turn.put": (options) => chat.turn().put("a", "k", 1, options),
    "store.put": (options) => store.put(["a"], "k", {}, undefined, options),
    "store.delete": (options) => store.delete(["a"], "k", options),
    deleteThread: (options) => new StatehouseSaver(client).deleteThread("t", options),
    Statehouse: (options) => new Statehouse(gateway.url, options),
    Chat: (options) => new Chat("c", client, options),
    StatehouseSaver: (options) => new StatehouseSaver(client, options),
    StatehouseStore: (options) => new StatehouseStore(client, options),
    "a store's index": (options) => new StatehouseStore(client, { index: options }),
    chatHandler: (options) => chatHandler(client, options),
  };

  test.each(Object.entries(CALLS))("is refused by %s", async (_, call) => {
    await expect(async () => call({ mistake: true })).rejects.toThrow("no option `mistake`");
    expect(await client.replay("").toArray()).toEqual([]);
  });

  test.each([
    ["erase", "dry_run", "dryRun"],
    ["erase", "partial_names", "partialNames"],
    ["put", "if_version", "ifVersion"],
    ["put", "ttl", "ttlSeconds"],
    ["chat.append", "runID", "runId"],
    ["StatehouseSaver", "erase_on_delete", "eraseOnDelete"],
    ["a store's index", "field", "fields"],
    ["chatHandler", "user_metadata", "userMetadata"],
  ])("of %s, %s, is corrected to %s", async (method, wrong, right) => {
    await expect(async () => CALLS[method]!({ [wrong]: 1 })).rejects.toThrow(`\`${right}\``);
  });

  test.each(["tx.put", "tx.delete", "step.increment"])("%s refuses a condition", async (method) => {
    await expect(async () => CALLS[method]!({ ifVersion: 1 })).rejects.toThrow("`ifVersion`");
  });

  test.each([60, "k", null, []])("and options that are %o are refused", async (options) => {
    await expect(CALLS.put!(options)).rejects.toThrow(InvalidRequestError);
  });
});

test("an erasure's prefix cuts through a name only if that is asked for", async () => {
  const client = connect();
  for (const key of ["user-1/home", "user-10/home", "user-11/home"]) await client.put("m", key, 1);
  await expect(client.erase("m", { prefix: "user-1" })).rejects.toThrow(InvalidRequestError);
  await client.erase("m", { prefix: "user-10" });
  expect(await client.keys("m").toArray()).toEqual(["user-1/home", "user-11/home"]);
  await client.erase("m", { prefix: "user-1", partialNames: true });
  expect(await client.keys("m").toArray()).toEqual([]);
});

test.each([
  ["written", "7", 2],
  ["only read", "report", 1],
])("a search hit that is %s, and changes meanwhile", async (_, key, expectedRuns) => {
  const client = connect();
  await client.put("tickets", "7", "printer broken");
  let runs = 0;
  await client.transact(async (tx) => {
    await tx.search("tickets", "printer");
    if (++runs === 1) await client.put("tickets", "7", "printer taken");
    tx.put("tickets", key, "mine");
  });
  expect(runs).toBe(expectedRuns);
});
