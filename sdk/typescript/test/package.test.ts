/** The package as it ships: packed, and installed in an empty project. */
import { cpSync, readdirSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { build } from "esbuild";
import { Miniflare } from "miniflare";
import { afterAll, beforeAll, expect, onTestFinished, test } from "vitest";
import { gateway, PACKAGE, run, temporaryDirectory } from "./helpers.js";

const project = temporaryDirectory();
/** A CommonJS project, which also has the peer dependencies. */
const application = temporaryDirectory();
const connection = JSON.stringify([gateway.url, { token: gateway.token, namespace: "packed" }]);

beforeAll(async () => {
  await run("npm", ["pack", "--pack-destination", project], { cwd: PACKAGE });
  const [tarball] = readdirSync(project);
  writeFileSync(join(project, "package.json"), '{"type": "module"}');
  await run("npm", ["install", "--offline", "--no-audit", `./${tarball}`], { cwd: project });
  cpSync(join(project, "node_modules"), join(application, "node_modules"), { recursive: true });
  writeFileSync(join(application, "package.json"), "{}");
  for (const name of ["@langchain", "@types", "ai"]) {
    symlinkSync(join(PACKAGE, "node_modules", name), join(application, "node_modules", name));
  }
}, 300_000);

afterAll(() => {
  for (const directory of [project, application]) rmSync(directory, { recursive: true });
});

/** Run one of this package's tools in the application. A failure shows what it printed. */
function inApplication(tool: string, ...args: string[]) {
  const path = join(PACKAGE, "node_modules/.bin", tool);
  return run(path, args, { cwd: application }).catch(({ stdout, stderr }) => {
    throw new Error(stdout + stderr);
  });
}

/** Uses every entry point. It is valid as TypeScript and as JavaScript. */
const PROGRAM = `
async function main() {
  const client = new Statehouse(${connection.slice(1, -1)});
  const [checkpointer, store] = [new StatehouseSaver(client), new StatehouseStore(client)];
  const id = crypto.randomUUID();
  const commits = await client.watch(id);
  await client.put(id, "bytes", Buffer.from("hi"));
  await commits.next();
  await commits.return();
  await store.put([id], "water", { where: "north" });
  const graph = new StateGraph(MessagesAnnotation)
    .addNode("answer", async (_, runtime) => {
      return { messages: [String((await runtime.store?.get([id], "water"))?.value.where)] };
    })
    .addEdge(START, "answer")
    .compile({ checkpointer, store });
  const { messages } = await graph.invoke({ messages: [] }, { configurable: { thread_id: id } });
  const reads = await client.replay(id, { withReads: true }).toArray();
  const handler = chatHandler(client, { user: () => 217n, answer: () => ({ model: "none" }) });
  const chat = await handler.messages(id, 217n);
  await client.close();
  return [messages[0]?.content, reads.some((event) => event.reads?.length), chat.length].join();
}`;
const OUTPUT = "north,true,0";
const IMPORTS = `
import { MessagesAnnotation, START, StateGraph } from "@langchain/langgraph";
import { Statehouse } from "@statehouse/client";
import { chatHandler } from "@statehouse/client/ai-sdk";
import { StatehouseSaver, StatehouseStore } from "@statehouse/client/langgraph";`;

test.each([
  ["nodenext", "nodenext"],
  ["node16", "node16"],
  ["preserve", "bundler"],
])("every entry point has types with module %s and resolution %s", async (module, resolution) => {
  const files = ["agent.cts", "agent.mts"];
  for (const file of files) writeFileSync(join(application, file), IMPORTS + PROGRAM);
  const modules = ["--module", module, "--moduleResolution", resolution];
  const options = "--noEmit --strict --skipLibCheck --target es2022 --types node".split(" ");
  await inApplication("tsc", ...options, ...modules, ...files);
});

const REQUIRES = IMPORTS.replace(/import (.*) from (.*);/g, "const $1 = require($2);");

test.each([
  ["agent.mjs", IMPORTS],
  ["agent.cjs", REQUIRES],
])("every entry point runs in %s", async (file, imports) => {
  writeFileSync(join(application, file), `${imports}${PROGRAM} main().then(console.log);`);
  const output = await run(process.execPath, [file], { cwd: application });
  expect(output).toEqual({ stdout: `${OUTPUT}\n`, stderr: "" });
});

test("the CommonJS build notices a LangGraph.js that is too old", async () => {
  const code = `
    require("@langchain/langgraph/package.json").version = "1.0.0";
    const { StatehouseSaver } = require("@statehouse/client/langgraph");
    new StatehouseSaver("${gateway.url}");`;
  writeFileSync(join(application, "old.cjs"), code);
  const { stderr } = await run(process.execPath, ["old.cjs"], { cwd: application });
  expect(stderr).toContain("but 1.0.0 is installed");
});

test("every entry point runs under Jest's defaults", async () => {
  const check = `test("it runs", () => expect(main()).resolves.toBe("${OUTPUT}"), 100_000);`;
  writeFileSync(join(application, "agent.test.js"), REQUIRES + PROGRAM + check);
  const { stdout } = await inApplication("jest", "--json", "--cacheDirectory", "cache");
  expect(JSON.parse(stdout)).toMatchObject({ numPassedTests: 1, success: true });
});

test("a program that loads both builds can mix their errors and clients", async () => {
  const code = `
    import assert from "node:assert";
    import { createRequire } from "node:module";
    import * as esm from "@statehouse/client";
    const cjs = createRequire(import.meta.url)("@statehouse/client");
    assert.notEqual(esm.Statehouse, cjs.Statehouse);
    for (const [one, other] of [[esm, cjs], [cjs, esm]]) {
      const client = new one.Statehouse(...${connection});
      assert.equal(new other.Chat("c", client).client, client);
      const error = await client.put("a", "k", NaN).catch((error) => error);
      const classes = Object.keys(other).filter((name) => error instanceof other[name]).sort();
      assert.deepEqual(classes, ["InvalidRequestError", "InvalidValueError", "StatehouseError"]);
      class Own extends other.StatehouseError {}
      assert(!(error instanceof Own) && new Own("", "") instanceof Own);
      assert(new Own("", "") instanceof one.StatehouseError);
      assert(!(null instanceof other.StatehouseError));
    }
    console.log("mixed");`;
  writeFileSync(join(project, "both.js"), code);
  expect((await run(process.execPath, ["both.js"], { cwd: project })).stdout).toBe("mixed\n");
});

/** Compile a file of the project. That checks the package's types, but not TypeScript's own. */
function compile(file: string, module: string) {
  const options = ["--strict", "--skipDefaultLibCheck", "--target", "es2022", "--module", module];
  return run(join(PACKAGE, "node_modules/.bin/tsc"), [...options, file], { cwd: project });
}

test("it installs nothing else, and its types need neither Node's nor LangGraph's", async () => {
  const installed = readdirSync(join(project, "node_modules"));
  expect(installed.filter((name) => !name.startsWith("."))).toEqual(["@statehouse"]);
  writeFileSync(
    join(project, "main.ts"),
    `import { Statehouse } from "@statehouse/client";
    await using client = new Statehouse(${connection.slice(1, -1)});
    await client.put("node", "k", 1);
    const value: number | undefined = await client.get<number>("node", "k");
    console.log(value);`,
  );
  await compile("main.ts", "nodenext");
  expect((await run(process.execPath, ["main.js"], { cwd: project })).stdout).toBe("1\n");
});

test("a CommonJS project finds its types and can require it", async () => {
  const code = `import { Statehouse } from "@statehouse/client"; console.log(Statehouse.name);`;
  writeFileSync(join(project, "old.cts"), code);
  await compile("old.cts", "commonjs");
  expect((await run(process.execPath, ["old.cjs"], { cwd: project })).stdout).toBe("Statehouse\n");
});

test("its main entry's types have no `any`", () => {
  const dist = join(project, "node_modules/@statehouse/client/dist");
  const declarations = readdirSync(dist).filter((name) => name.endsWith(".d.ts"));
  const code = (name: string) =>
    readFileSync(join(dist, name), "utf8").replace(/\/\*.*?\*\//gs, "");
  expect(declarations).toContain("index.d.ts");
  expect(declarations.filter((name) => /\bany\b/.test(code(name)))).toEqual([]);
});

test("it runs in workerd without Node compatibility", async () => {
  const contents = `
    import { Chat, Statehouse } from "@statehouse/client";
    const client = new Statehouse(...${connection});
    export default {
      async fetch() {
        await client.transact(async (tx) => tx.put("edge", "k", 2n ** 60n + 1n));
        const chat = new Chat("edge", client);
        await chat.append([{ role: "user", content: "hi" }]);
        for await (const { operations } of client.watch("edge", { after: 0 })) {
          return Response.json([String(operations[0].value), await chat.messages()]);
        }
      },
    };`;
  const stdin = { contents, resolveDir: project };
  const bundle = await build({ stdin, bundle: true, format: "esm", write: false });
  const script = bundle.outputFiles[0]!.text;
  const worker = new Miniflare({
    modules: true,
    script,
    compatibilityDate: "2026-01-01",
    cf: false,
  });
  onTestFinished(() => worker.dispose());
  const response = await worker.dispatchFetch("http://localhost/");
  expect(await response.text()).toBe('["1152921504606846977",[{"role":"user","content":"hi"}]]');
});
