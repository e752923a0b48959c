/** Names a LangGraph.js that is too old, which pnpm, Yarn and `npm install --force` allow. */
import * as checkpoint from "@langchain/langgraph-checkpoint";
import { invalidRequest } from "../errors.js";

/** The peer dependencies of package.json. A test checks that they agree. */
export const SUPPORTED_VERSIONS = {
  "@langchain/langgraph": "~1.7.5",
  "@langchain/langgraph-checkpoint": "~1.2.3",
  "@langchain/core": "^1.5.1",
};

/** Old releases lack it. Imported by name, it would fail the import before we could say why. */
export const validateNamespace: (namespace: string[]) => void = Reflect.get(
  checkpoint,
  "validateNamespace",
);

let hasPassed = false;

/** Throw if LangGraph.js is too old to run at all. If it is only unsupported, warn once. */
export function checkVersions(): void {
  if (hasPassed) return;
  const problem = tooOldPackage();
  if (!validateNamespace) {
    throw invalidRequest(advice(problem ?? "a newer @langchain/langgraph-checkpoint"));
  }
  if (problem) console.warn(advice(problem));
  hasPassed = true;
}

function tooOldPackage(): string | undefined {
  for (const [name, range] of Object.entries(SUPPORTED_VERSIONS)) {
    const [installed, minimum] = [installedVersion(name), range.slice(1)];
    if (installed && installed.localeCompare(minimum, "en", { numeric: true }) < 0) {
      return `${name} ${minimum} or later, but ${installed} is installed`;
    }
  }
  return undefined;
}

function installedVersion(name: string): string | undefined {
  try {
    // Not named `require`, which the CommonJS build needs for `import.meta.url`.
    const load = process.getBuiltinModule("node:module").createRequire(import.meta.url);
    return load(`${name}/package.json`).version;
  } catch {
    return undefined; // A bundle or an edge runtime has no packages to look at.
  }
}

function advice(problem: string): string {
  const packages = Object.entries(SUPPORTED_VERSIONS).map(([name, range]) => `"${name}@${range}"`);
  return (
    `Statehouse requires ${problem}. To upgrade, run npm install ${packages.join(" ")}, and add ` +
    "`langchain` and your other @langchain packages to that command, each with @latest"
  );
}
