/** Starts the preloaders and the gateway that all test files share. */
import type { TestProject } from "vitest/node";
import { startGateway, startPreloaders } from "./processes.js";

declare module "vitest" {
  interface ProvidedContext {
    gateway: { url: string; token: string; directory: string; consoleUrl: string };
  }
}

export default async function setup(project: TestProject) {
  const stopPreloaders = await startPreloaders();
  const { url, token, directory, consoleUrl, stop } = await startGateway();
  project.provide("gateway", { url, token, directory, consoleUrl });
  return () => stop().finally(stopPreloaders);
}
