import { readFileSync } from "node:fs";
import { join } from "node:path";
import { expect, onTestFinished, test, vi } from "vitest";
import { SUPPORTED_VERSIONS } from "../../src/langgraph/versions.js";
import { gateway, PACKAGE } from "../helpers.js";

/** Load the saver anew, as if this version of every package were installed. */
async function saverWith(version: string, exports: object = {}) {
  onTestFinished(() => {
    vi.restoreAllMocks();
    vi.doUnmock("@langchain/langgraph-checkpoint");
  });
  vi.resetModules();
  vi.doMock("@langchain/langgraph-checkpoint", async (original) => ({
    ...(await original<object>()),
    ...exports,
  }));
  const { StatehouseSaver } = await import("../../src/langgraph/index.js");
  const modules = process.getBuiltinModule("node:module");
  vi.spyOn(modules, "createRequire").mockReturnValue((() => ({ version })) as never);
  return () => new StatehouseSaver(gateway.url);
}

test("the supported versions are the peer dependencies", () => {
  const { peerDependencies } = JSON.parse(readFileSync(join(PACKAGE, "package.json"), "utf8"));
  expect(peerDependencies).toMatchObject(SUPPORTED_VERSIONS);
});

test("the guide upgrades to the supported versions", () => {
  const guide = readFileSync(join(PACKAGE, "../../docs/integrations/langgraph-js.md"), "utf8");
  for (const [name, range] of Object.entries(SUPPORTED_VERSIONS)) {
    expect(guide).toContain(`"${name}@${range}"`);
  }
});

test("a release that lacks an export is named in an error", async () => {
  const create = await saverWith("1.0.2", { validateNamespace: undefined });
  expect(create).toThrow("@langchain/langgraph 1.7.5 or later, but 1.0.2 is installed");
});

test.each([
  ["1.7.4", 1],
  ["1.7.10", 0],
])("release %s is warned of %i times", async (version, count) => {
  const create = await saverWith(version);
  const warn = vi.spyOn(console, "warn").mockImplementation(() => {});
  create();
  create();
  expect(warn).toHaveBeenCalledTimes(count);
});
