/** LangGraph.js and chats resume what every release stored. See docs/compatibility.md. */
import { readdirSync, rmSync } from "node:fs";
import { join } from "node:path";
import { Command } from "@langchain/langgraph";
import { expect, it, onTestFinished } from "vitest";
import { Chat, Statehouse } from "../../src/index.js";
import { StatehouseStore } from "../../src/langgraph/index.js";
import { PYTHON, ROOT, run, startGateway, temporaryDirectory } from "../helpers.js";
import { MESSAGES, NAMESPACE, refundGraph, THREAD } from "./frozen-threads.js";

const FORMATS = join(ROOT, "tests/data/formats");

it.each(readdirSync(FORMATS))("resumes the threads of %s", async (release) => {
  const directory = temporaryDirectory();
  const extract = ["-m", "tarfile", "--extract", join(FORMATS, release, "data.tar.xz"), directory];
  await run(PYTHON, extract);
  const { url, token, stop } = await startGateway(join(directory, "embedded"));
  onTestFinished(async () => {
    await stop();
    rmSync(directory, { recursive: true });
  });
  const client = new Statehouse(url, { namespace: NAMESPACE, token });

  const state = await refundGraph(client).invoke(new Command({ resume: "yes" }), THREAD);
  const texts = state.messages.map((message) => message.text);
  expect(texts).toEqual(["parcel is lost", "I offer 80", "paid: yes"]);
  expect(state.receipt).toEqual(new Uint8Array([0, 255]));
  expect((await refundGraph(client).getState(THREAD)).values.messages).toHaveLength(3);
  const order = await new StatehouseStore(client).get(["orders"], "1043");
  expect(order?.value).toEqual({ offered: 80 });
  expect(await new Chat("ben", client).messages()).toEqual(MESSAGES);
});
