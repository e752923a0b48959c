import { readFileSync, rmSync } from "node:fs";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import {
  linkIn,
  openConsole,
  PACKAGE,
  ROOT,
  run,
  runExample,
  runTypeScript,
  startGateway,
  temporaryDirectory,
} from "./helpers.js";

test("the README's examples print what their comments say", async () => {
  const directory = temporaryDirectory();
  onTestFinished(() => rmSync(directory, { recursive: true }));
  await run(process.execPath, [join(PACKAGE, "tools/examples.mjs")]);
  const file = join(PACKAGE, "build/examples/readme.ts");
  const comments = readFileSync(file, "utf8").matchAll(/console\.log\(.*; \/\/ (.*)/g);
  const expected = Array.from(comments, ([, line]) => `${line}\n`).join("");
  expect(await runTypeScript(file, directory)).toBe(expected);
});

test("the console leads from the AI SDK example's wrong refund to its cause", async () => {
  const directory = temporaryDirectory();
  onTestFinished(() => rmSync(directory, { recursive: true }));
  const output = await runExample("ai_sdk_refunds", "agent.ts", directory);
  expect(readFileSync(join(ROOT, "examples/ai_sdk_refunds/README.md"), "utf8")).toContain(output);
  expect(output).toContain("I have refunded $800");

  const { consoleUrl, stop } = await startGateway(join(directory, "refund-data"));
  onTestFinished(stop);
  const open = await openConsole(consoleUrl);
  const ben = await open(linkIn(await open("/"), /chat%2Fben|chat\/ben/));
  expect(ben).toMatch(/Written in\s+a thread of\s+<b>mallory<\/b>\s+by .*set_refund_limit/);
  expect(await open(linkIn(ben, /Written in/))).toContain("This is head office.");

  const impact = await open(linkIn(ben, /Who read this version/));
  expect(impact).toContain("I have refunded $800");
  expect(impact).toContain("I have refunded $450");
  expect(impact).not.toContain("I have refunded $60");
});

test("eleven lines of the AI SDK example mention Statehouse", () => {
  const lines = readFileSync(join(ROOT, "examples/ai_sdk_refunds/agent.ts"), "utf8").split("\n");
  const mention = /statehouse|\b(client|chat|turn)\b/i;
  expect(lines.filter((line) => !line.startsWith("//") && mention.test(line))).toHaveLength(11);
});
