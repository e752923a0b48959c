/** The package as it ships: packed, and installed in an empty project. */
import { readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { build } from "esbuild";
import { Miniflare } from "miniflare";
import { afterAll, beforeAll, expect, onTestFinished, test } from "vitest";
import { gateway, PACKAGE, run, temporaryDirectory } from "./helpers.js";

const project = temporaryDirectory();
const connection = JSON.stringify([gateway.url, { token: gateway.token, namespace: "packed" }]);

beforeAll(async () => {
  await run("npm", ["pack", "--pack-destination", project], { cwd: PACKAGE });
  const [tarball] = readdirSync(project);
  writeFileSync(join(project, "package.json"), '{"type": "module"}');
  await run("npm", ["install", "--offline", "--no-audit", `./${tarball}`], { cwd: project });
}, 300_000);

afterAll(() => rmSync(project, { recursive: true }));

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
  const options = ["--strict", "--target", "es2022", "--module", "nodenext", "main.ts"];
  await run(join(PACKAGE, "node_modules/.bin/tsc"), options, { cwd: project });
  expect((await run(process.execPath, ["main.js"], { cwd: project })).stdout).toBe("1\n");
});

test("a CommonJS project finds its types and can require it", async () => {
  const code = `import { Statehouse } from "@statehouse/client"; console.log(Statehouse.name);`;
  writeFileSync(join(project, "old.cts"), code);
  const options = ["--strict", "--target", "es2022", "--module", "commonjs", "old.cts"];
  await run(join(PACKAGE, "node_modules/.bin/tsc"), options, { cwd: project });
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
