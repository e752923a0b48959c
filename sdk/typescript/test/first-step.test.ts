/** This has a file of its own, because no step may have run in its process before. */
import { expect, test } from "vitest";
import { Chat } from "../src/index.js";
import { connect, gate } from "./helpers.js";

test("tools that read in a helper lose no update, even in a process's first step", async () => {
  const client = connect();
  const step = new Chat("ben", client).step();
  const items = ["bread", "jam", "milk", "tea"];
  const inHelper = () =>
    Promise.resolve().then(async () => (await step.get<string[]>("carts", "ben")) ?? []);
  const allRead = gate(items.length);
  const hasReadAgain = gate(3);
  async function add(item: string): Promise<void> {
    let cart = await inHelper();
    await allRead.arrive();
    // The last two write after the second has been refused, and has read again.
    if (items.indexOf(item) > 1) await hasReadAgain.arrive();
    for (let attempt = 0; attempt < 10; attempt++) {
      try {
        return step.put("carts", "ben", [...cart, item].sort());
      } catch {
        cart = await inHelper();
        if (attempt === 0 && items.indexOf(item) <= 1) await hasReadAgain.arrive();
      }
    }
  }
  await Promise.all(items.map(add));
  step.append([{ role: "assistant", content: "Done" }]);
  await step.commit();
  expect(await client.get("carts", "ben")).toEqual(items);
});
