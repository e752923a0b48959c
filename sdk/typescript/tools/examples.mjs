// Copy the TypeScript of examples/ and of the README to build/examples, where it can import this
// package's dependencies. The README's code blocks become one module.
import { cpSync, readFileSync, rmSync, statSync, writeFileSync } from "node:fs";

const path = (relative) => new URL(relative, new URL("..", import.meta.url));

const filter = (source) =>
  statSync(source).isDirectory() ? !/(node_modules|-data)$/.test(source) : source.endsWith(".ts");
rmSync(path("build/examples"), { recursive: true, force: true });
cpSync(path("../../examples"), path("build/examples"), { recursive: true, filter });

const blocks = readFileSync(path("README.md"), "utf8").matchAll(/^```ts\n(.*?)^```$/gms);
const model = 'import { scriptedModel as model } from "./ai_sdk_refunds/scripted-model.js";';
const code = [model, ...Array.from(blocks, ([, block]) => block)].join("\n");
writeFileSync(path("build/examples/readme.ts"), code);
