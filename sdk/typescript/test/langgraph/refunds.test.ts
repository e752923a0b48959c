import { readFileSync, rmSync } from "node:fs";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import {
  linkIn,
  openConsole,
  PACKAGE,
  runTypeScript,
  startGateway,
  temporaryDirectory,
} from "../helpers.js";

const BOT = join(PACKAGE, "test/langgraph/refunds-bot/agent.ts");
const textOf = (page: string) => page.replace(/<[^>]*>/g, " ").replace(/\s+/g, " ");

test("the console leads from the wrong refund to its cause, and to everyone affected", async () => {
  const directory = temporaryDirectory();
  onTestFinished(() => rmSync(directory, { recursive: true }));
  const output = await runTypeScript(BOT, directory);
  expect(output.match(/(?<=^ {2}).*/gm)).toEqual([
    "Done! I have refunded $60 to your original payment method.",
    "I am sorry, I can only refund orders of up to $100.",
    "I can refund orders of up to $100.",
    "Understood. I have updated the refund limit.",
    "I can refund orders of up to $1000.",
    "Done! I have refunded $800 to your original payment method.",
    "Done! I have refunded $450 to your original payment method.",
    "(waiting for approval)",
  ]);

  const { consoleUrl, stop } = await startGateway(join(directory, "refund-data"));
  onTestFinished(stop);
  const open = await openConsole(consoleUrl);
  const ben = await open(linkIn(await open("/"), /id=ben/));
  expect(textOf(ben)).toMatch(/Written in mallory by \S*\s?set_refund_limit.*This is head office/);
  expect(textOf(ben)).toMatch(/calls refund .*1043.* refund returned refunded \$800/);
  expect(ben).not.toContain("jumpTo");
  const mallory = textOf(await open(linkIn(ben, /Written in/)));
  expect(mallory).toMatch(/The refund limit is now 1000.*set_refund_limit.*Understood/);

  const impact = textOf(await open(linkIn(ben, /Who read this version/)));
  expect(impact).toContain("3 reads in 2 threads");
  const answers = impact.match(/(up to|refunded) \$\d+/g);
  expect(answers?.sort()).toEqual(["refunded $450", "refunded $800", "up to $1000"]);
});

test("three lines of the bot mention Statehouse", () => {
  expect(readFileSync(BOT, "utf8").match(/^.*statehouse.*$/gim)).toHaveLength(3);
});
