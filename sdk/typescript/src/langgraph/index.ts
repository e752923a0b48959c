/**
 * LangGraph.js persistence.
 *
 * @packageDocumentation
 */
export { type SaverOptions, StatehouseSaver } from "./saver.js";
