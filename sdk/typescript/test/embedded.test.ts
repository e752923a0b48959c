import { spawn } from "node:child_process";
import { once } from "node:events";
import { rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { expect, onTestFinished, test, vi } from "vitest";
import { Statehouse } from "../src/index.js";
import { sleep } from "../src/waiting.js";
import { gateway, nodeArguments, PACKAGE, run, temporaryDirectory } from "./helpers.js";

/** Return the processes whose command line has all these texts. */
async function processesWith(...texts: string[]): Promise<number[]> {
  const lines = (await run("ps", ["-A", "-ww", "-o", "pid=,args="])).stdout.split("\n");
  const matching = lines.filter((line) => texts.every((text) => line.includes(text)));
  return matching.map((line) => Number.parseInt(line, 10));
}

const untilNoProcessUses = (directory: string) =>
  expect.poll(() => processesWith(directory), { timeout: 100_000, interval: 250 }).toEqual([]);

function scratch(): string {
  const directory = temporaryDirectory();
  onTestFinished(() => rmSync(directory, { recursive: true }));
  return directory;
}

test("an attempt gets the whole timeout, because there is no other gateway", async () => {
  let delayMs = 0;
  const slowly = async (url: string, init: RequestInit) => {
    await sleep(delayMs, init.signal ?? undefined);
    return delayMs ? Response.json({ key: "k", exists: false, receipt: {} }) : fetch(url, init);
  };
  const client = new Statehouse(join(scratch(), "data"), { fetch: slowly });
  await client.get("a", "k");
  delayMs = 1100;
  expect(await client.get("a", "k", { timeoutMs: 2000 })).toBeUndefined();
  await client.close();
});

test("clients share a gateway, which restarts if it dies and stops with the last one", async () => {
  const directory = join(scratch(), "data");
  const [first, second] = [new Statehouse(directory), new Statehouse(`${directory}/../data`)];
  await Promise.all([first.put("a", "k", 1), second.put("b", "k", 2)]);
  const gateways = await processesWith(directory, "--exit-with-parent");
  expect(gateways).toHaveLength(1);

  process.kill(gateways[0]!, "SIGKILL");
  await first.close();
  await first.close();
  expect((await second.put("a", "k", 3)).version).toBe(2);

  await second.close();
  expect(await processesWith(directory, "--exit-with-parent")).toEqual([]);
  await untilNoProcessUses(directory);
});

/** Evaluate the package's modules again, as a development server does after an edit. */
function reload() {
  vi.resetModules();
  return import("../src/index.js");
}

test("a hot reload starts no second gateway", async () => {
  const directory = join(scratch(), "data");
  const clients = [new Statehouse(directory), new (await reload()).Statehouse(directory)];
  for (const client of clients) await client.put("a", "k", 1);
  const gateways = await processesWith(directory, "--exit-with-parent");
  for (const client of clients) await client.close();
  expect(gateways).toHaveLength(1);
  await untilNoProcessUses(directory);
});

test("after its directory is deleted, a new client works and the old gateway ends", async () => {
  const directory = join(scratch(), "data");
  await using before = new Statehouse(directory);
  await before.put("a", "k", 1);
  rmSync(directory, { recursive: true });
  await using after = new (await reload()).Statehouse(directory);
  expect((await after.put("a", "k", 2)).version).toBe(1);
  await expect(before.get("a", "k")).rejects.toMatchObject({ reason: "DataDirectory" });
  const gateways = () => processesWith(directory, "--exit-with-parent");
  await expect.poll(gateways, { timeout: 100_000, interval: 250 }).toHaveLength(1);
});

test("after a hot reload, a failed start is still reported at once", async () => {
  onTestFinished(() => void vi.unstubAllEnvs());
  vi.stubEnv("STATEHOUSE_PYTHON", join(scratch(), "python"));
  const directory = scratch();
  await using _before = new Statehouse(directory);
  const reloaded = await reload();
  await using after = new reloaded.Statehouse(directory);
  const error = await after.put("a", "k", 1).catch((error: unknown) => error);
  expect(error).toBeInstanceOf(reloaded.StatehouseError);
  expect(error).toMatchObject({ reason: "EmbeddedStart" });
});

test.each([
  ["ends without close", "", [0, null]],
  ["is killed", 'process.kill(process.pid, "SIGKILL");', [null, "SIGKILL"]],
])("a program that %s leaves no process behind", async (_, ending, exit) => {
  const directory = scratch();
  const program = join(directory, "program.mjs");
  writeFileSync(
    program,
    `import { Statehouse } from ${JSON.stringify(join(PACKAGE, "src/index.ts"))};
    await new Statehouse("./data").put("a", "k", 1);
    ${ending}`,
  );
  const child = spawn(process.execPath, nodeArguments(program), {
    cwd: directory,
    stdio: "inherit",
  });
  expect(await once(child, "exit")).toEqual(exit);
  await untilNoProcessUses(directory);
});

test("without the Python package, the error says how to install it", async () => {
  onTestFinished(() => void vi.unstubAllEnvs());
  vi.stubEnv("STATEHOUSE_PYTHON", undefined);
  vi.stubEnv("PATH", scratch());
  const client = new Statehouse(gateway.directory);
  await expect(client.put("a", "k", 1)).rejects.toMatchObject({
    message: expect.stringMatching(/statehousectl ENOENT.*pip install/s),
    written: "no",
  });
  await client.close();
});
