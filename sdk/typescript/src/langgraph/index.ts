/**
 * LangGraph.js persistence.
 *
 * @packageDocumentation
 */
export { type SaverOptions, StatehouseSaver } from "./saver.js";
export { StatehouseStore, type StoreOptions, type StoreTtlConfig } from "./store.js";
export type { StoreIndexConfig } from "./store-index.js";
