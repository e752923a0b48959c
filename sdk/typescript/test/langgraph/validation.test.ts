/** LangGraph's own suite for checkpointers, with its optional tests of delta channels. */
import { deltaChannelHistoryTests, validate } from "@langchain/langgraph-checkpoint-validation";
import { StatehouseSaver } from "../../src/langgraph/index.js";
import { connect } from "../helpers.js";

const initializer = {
  checkpointerName: "@statehouse/client",
  createCheckpointer: () => new StatehouseSaver(connect()),
};

validate(initializer);
deltaChannelHistoryTests(initializer);
