import { fileURLToPath } from "node:url";
import { defineConfig } from "vitest/config";

const source = (path: string) => fileURLToPath(new URL(`src/${path}`, import.meta.url));

const application = fileURLToPath(new URL("test/ai-sdk/application.ts", import.meta.url));

const alias = {
  // The imports of the README's route.
  "@/lib/server": application,
  "next/server": application,
  "@statehouse/client/ai-sdk": source("ai-sdk/index.ts"),
  "@statehouse/client/langgraph": source("langgraph/index.ts"),
  "@statehouse/client": source("index.ts"),
};
const shared = {
  // LangGraph's validation suite expects `describe` and `it` to be global.
  globals: true,
  testTimeout: 120_000,
  hookTimeout: 120_000,
};

const all = {
  resolve: { alias },
  test: { ...shared, name: "all", include: ["test/**/*.test.ts"] },
};

/** The tests of the AI SDK again, with its version 7, which needs Node.js 22. */
const ai7 = {
  resolve: { alias: { ...alias, ai: "ai7" } },
  test: { ...shared, name: "ai7", include: ["test/ai-sdk/*.test.ts"] },
};

export default defineConfig({
  test: {
    globalSetup: "test/setup.ts",
    fileParallelism: false,
    projects: Number.parseInt(process.versions.node, 10) >= 22 ? [all, ai7] : [all],
  },
});
