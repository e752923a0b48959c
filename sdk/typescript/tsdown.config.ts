import { defineConfig } from "tsdown";

export default defineConfig({
  entry: ["src/index.ts", "src/ai-sdk/index.ts", "src/langgraph/index.ts"],
  format: ["esm", "cjs"],
  tsconfig: "tsconfig.build.json",
  // One file for each module, so that `sideEffects` can name those of LangGraph.js.
  unbundle: true,
  fixedExtension: false,
  target: "es2022",
  dts: true,
  checks: { pluginTimings: false },
  // The types use `Symbol.asyncDispose`, which a project's own `lib` may lack.
  banner: { dts: '/// <reference lib="esnext.disposable" />' },
});
