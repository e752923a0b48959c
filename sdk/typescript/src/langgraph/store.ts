/** LangGraph's store: long-term memory that threads share, in the layout of the Python store. */

import {
  BaseStore,
  type Item,
  type Operation,
  type OperationResults,
  type PutOperation,
  type SearchItem,
} from "@langchain/langgraph-checkpoint";
import { clientOf, type Statehouse } from "../client.js";
import { invalidRequest, OutcomeUnknownError } from "../errors.js";
import { parse, stringify } from "../json.js";
import { checkOptions, type NoOptions } from "../option-names.js";
import { conditionsOf, idOf, selector } from "../selection.js";
import { CLIENT_NAMES, type ClientOptions, type Schemas, type Target } from "../transport.js";
import { WriteKey } from "../write-key.js";
import { type CallingStep, callingSteps, hookCommonJsQueue, isQueued } from "./calling-step.js";
import { StoreIndex, type StoreIndexConfig } from "./store-index.js";
import { checkVersions, validateNamespace } from "./versions.js";

type Request = Schemas["StoreBatchRequest"];
type WireOperation = Request["operations"][number];

/** When items expire. As in LangGraph's other stores, durations are in minutes. */
export interface StoreTtlConfig {
  /** For a `put` without a `ttl`. By default, items do not expire. */
  defaultTtl?: number | undefined;
  /** Whether reading an item restarts its TTL. Defaults to true. */
  refreshOnRead?: boolean | undefined;
}

/** The settings of a store. Those of a client are allowed only with a target. */
export interface StoreOptions extends ClientOptions {
  /** Makes `query` a semantic search instead of a keyword search. */
  index?: StoreIndexConfig | undefined;
  ttl?: StoreTtlConfig | undefined;
  /** Whether `delete` also erases all past values of the item from history. */
  eraseOnDelete?: boolean | undefined;
}

/** A put whose `ttl` is in minutes; null means that the item does not expire. */
type ExpiringPut = PutOperation & { options?: { ttl?: number | null | undefined } | undefined };

/**
 * A LangGraph store. With `StatehouseSaver`, each step records the items that it read, and each
 * item the step that wrote it.
 */
export class StatehouseStore extends BaseStore {
  readonly client: Statehouse;
  readonly #ownsClient: boolean;
  readonly #index: StoreIndex | undefined;
  readonly #ttl: StoreTtlConfig;
  readonly #eraseOnDelete: boolean;

  /** @param target A client, a gateway's URL, several of them, or a data directory. */
  constructor(target: Statehouse | Target, options: StoreOptions = {}) {
    super();
    checkVersions();
    hookCommonJsQueue();
    const { index, ttl = {}, eraseOnDelete = false, ...clientOptions } = options;
    checkOptions("StatehouseStore", options, {
      ...CLIENT_NAMES,
      index: true,
      ttl: true,
      eraseOnDelete: true,
    });
    checkOptions("a store's ttl", ttl, { defaultTtl: true, refreshOnRead: true });
    this.#index = index && new StoreIndex(index);
    this.#ttl = ttl;
    this.#eraseOnDelete = eraseOnDelete;
    this.client = clientOf(target, clientOptions);
    this.#ownsClient = this.client !== target;
  }

  /**
   * Store an item.
   *
   * @param index The fields to embed instead of the index's own, or false for none.
   * @param options `ttl` is in minutes; null overrides `defaultTtl` with no expiry.
   */
  override async put(
    namespace: string[],
    key: string,
    value: Item["value"],
    index?: false | string[],
    options?: ExpiringPut["options"],
  ): Promise<void> {
    validateNamespace(namespace);
    await this.batch<[ExpiringPut]>([{ namespace, key, value, index, options }]);
  }

  /** Delete an item. Only the store's `eraseOnDelete` also erases it. */
  override async delete(namespace: string[], key: string, options: NoOptions = {}): Promise<void> {
    checkOptions("a store's delete", options, {});
    return super.delete(namespace, key);
  }

  /** List the namespaces that have items. A `prefix` or `suffix` must not be `undefined`. */
  override async listNamespaces(options: Parameters<BaseStore["listNamespaces"]>[0] = {}) {
    for (const name of ["prefix", "suffix"] as const) selector(options, name);
    return super.listNamespaces(options);
  }

  /** Run operations. Their reads do not see the writes of the same batch. */
  async batch<Op extends Operation[]>(operations: Op): Promise<OperationResults<Op>> {
    const steps = callingSteps(operations);
    const byTask = new Map<string | undefined, Operation[]>();
    const places = operations.map((operation, index) => {
      const step = steps[index] as CallingStep;
      const group = byTask.get(step.id) ?? [];
      byTask.set(step.id, group);
      return { step, group, position: group.push(operation) - 1 };
    });
    const calls = new Map<Operation[], Promise<unknown[]>>();
    const results = places.map(async ({ step, group, position }) => {
      if (!calls.has(group)) calls.set(group, this.#runStep(step, group));
      return (await calls.get(group))?.[position];
    });
    await Promise.allSettled(results);
    // LangGraph's queue awaits each result, so one task's error does not fail the others.
    const outcomes = operations.every(isQueued) ? results : await Promise.all(results);
    return outcomes as OperationResults<Op>;
  }

  /** Close the client, unless it was passed in. */
  async close(): Promise<void> {
    if (this.#ownsClient) await this.client.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** The reads get a call of their own, because a retry of it would see the writes. */
  async #runStep(step: CallingStep, operations: Operation[]): Promise<unknown[]> {
    const encoded = operations.map((operation) => this.#encode(operation));
    const reads = encoded.filter(({ op }) => op !== "put");
    const writes = encoded.filter(({ op }) => op === "put");
    const found = await this.#call(step, reads).catch((error) => {
      throw error instanceof OutcomeUnknownError ? error.cause : error;
    });
    await this.#call(step, writes);
    const results = new Map(reads.map((read, index) => [read, found[index]]));
    return encoded.map((operation) => decode(operation, results.get(operation)));
  }

  async #call(step: CallingStep, operations: WireOperation[]): Promise<Schemas["StoreResult"][]> {
    if (operations.length === 0) return [];
    const index = this.#index;
    const request = {
      operations,
      step: step.describe(operations.some(({ op }) => op === "put")) ?? null,
      index: index?.settings ?? null,
      erase_on_delete: this.#eraseOnDelete,
    };
    const queries = operations.flatMap((op) =>
      op.op === "search" && op.query?.trim() ? op.query : [],
    );
    let vectors = await index?.embed({ documents: [], queries });
    const key = new WriteKey();
    for (;;) {
      const body = vectors ? { ...request, vectors } : request;
      const response = await this.client.transport.call("langgraph/store/batch", body, {}, key);
      if (!response.missing_vectors) {
        step.record(response);
        return response.results;
      }
      key.wroteNothing();
      vectors = await index?.embed(response.missing_vectors, vectors);
    }
  }

  #encode(operation: Operation): WireOperation {
    const refresh_ttl = this.#ttl.refreshOnRead ?? true;
    if ("namespacePrefix" in operation) {
      const { limit = 10, offset = 0 } = operation;
      const namespace_prefix = labelsOf(operation.namespacePrefix);
      const filter = operation.filter == null ? null : conditionsOf(operation.filter);
      const query = operation.query?.toWellFormed() ?? null;
      const page = { limit: Math.min(limit, LIMIT_MAX), offset };
      return { op: "search", namespace_prefix, filter, query, ...page, refresh_ttl };
    }
    if (!("key" in operation)) {
      const { matchConditions = [], maxDepth = null, limit = 100, offset = 0 } = operation;
      const match_conditions = matchConditions.map(({ matchType, path }) => ({
        match_type: matchType,
        path: labelsOf(path),
      }));
      const page = { limit: Math.min(limit, LIMIT_MAX), offset };
      return { op: "list_namespaces", match_conditions, max_depth: maxDepth, ...page };
    }
    const [namespace, key] = [labelsOf(operation.namespace), idOf(operation.key, "a key")];
    if (!("value" in operation)) return { op: "get", namespace, key, refresh_ttl };
    const { value, index = null, options } = operation as ExpiringPut;
    if (value === undefined) throw invalidRequest("the value is undefined; nothing was written");
    checkOptions("a store's put", options ?? {}, { ttl: true });
    const ttl = options?.ttl === undefined ? this.#ttl.defaultTtl : options.ttl;
    return {
      op: "put",
      namespace,
      key,
      value: value === null ? null : stringify(value),
      index: index === false ? [] : index,
      ttl_minutes: ttl ?? null,
    };
  }
}

/** Stands for `Infinity`. */
const LIMIT_MAX = 2 ** 31 - 1;

function labelsOf(namespace: unknown): string[] {
  if (!Array.isArray(namespace)) throw invalidRequest("a namespace must be a list of labels");
  return Array.from(namespace, (label) => idOf(label, "a namespace's label"));
}

function decode({ op }: WireOperation, result: Schemas["StoreResult"] | undefined): unknown {
  if (result === undefined) return undefined;
  if (op === "list_namespaces") return result.namespaces;
  const items = result.items.map(decodeItem);
  return op === "get" ? (items[0] ?? null) : items;
}

function decodeItem({ value, created_at, updated_at, ...rest }: Schemas["StoreItem"]): SearchItem {
  const times = { createdAt: new Date(created_at), updatedAt: new Date(updated_at) };
  return { ...rest, value: parse(value) as Item["value"], ...times };
}
