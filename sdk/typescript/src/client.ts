/** The client. */
import { Listing, rangePages } from "./listing.js";
import {
  type Entry,
  hitOf,
  type KeyRange,
  metadataOf,
  pointOf,
  type ReadOptions,
  type Receipt,
  recordOf,
  type SearchHit,
  type SearchRange,
  type StateRecord,
  type Value,
  type ValueOptions,
  type WriteOptions,
} from "./records.js";
import { type Transaction, type TransactOptions, transact } from "./transaction.js";
import { type ClientOptions, type Target, Transport } from "./transport.js";
import { deleteOf, type Operation, putOf } from "./writes.js";

/** The options of `get` and `getState`. */
export interface GetOptions extends ReadOptions {
  /** Read this version of the key, instead of a point. */
  version?: number | undefined;
}

/** The options of `put` and `delete`. */
export interface KeyWriteOptions extends WriteOptions {
  /** Throw `ConflictError` unless the key has this version. 0 means that it was never written. */
  ifVersion?: number | undefined;
  /** The receipts of the records that led to this write, for `explain` and `impact`. */
  reads?: readonly (Receipt | undefined)[] | undefined;
}

/** A durable write of one key. */
export interface Commit {
  commitTs: number;
  committedAt: Date;
  /** The key's new version. */
  version: number;
}

/**
 * A client of Statehouse. It connects on first use; share one in the whole program.
 *
 * Every method may throw a `StatehouseError`. Only an `OutcomeUnknownError` may have written.
 *
 * @example
 * ```ts
 * const client = new Statehouse("./agent-data");
 * await client.put("scout", "goal", { find: "water" });
 * ```
 */
export class Statehouse {
  readonly transport: Transport;

  constructor(target: Target, options: ClientOptions = {}) {
    this.transport = new Transport(target, options);
  }

  get namespace(): string {
    return this.transport.namespace;
  }

  /** Return a key's value, or undefined if it has none. */
  async get<T = Value>(agentId: string, key: string, options?: GetOptions): Promise<T | undefined> {
    return (await this.getState<T>(agentId, key, options)).value;
  }

  /** Return a key's value with its version. A missing key is not an error: `exists` is false. */
  async getState<T = Value>(
    agentId: string,
    key: string,
    options: GetOptions = {},
  ): Promise<StateRecord<T>> {
    const request = { agent_id: agentId, key, at: pointOf(options.at), version: options.version };
    return recordOf(await this.transport.call("state/get", request, options));
  }

  /** Return one record for each of the keys, in their order, from one snapshot. */
  async getMany<T = Value>(
    agentId: string,
    keys: readonly string[],
    options: ReadOptions = {},
  ): Promise<StateRecord<T>[]> {
    if (keys.length === 0) return [];
    const request = { agent_id: agentId, keys: [...keys], at: pointOf(options.at) };
    const { records } = await this.transport.call("state/get_many", request, options);
    const byKey = new Map(records.map((record) => [record.key, recordOf<T>(record)]));
    return request.keys.map((key) => byKey.get(key) as StateRecord<T>);
  }

  /** List the records in a range of keys. All pages are from one snapshot. */
  scan<T = Value>(agentId: string, options: KeyRange & ReadOptions = {}): Listing<Entry<T>> {
    const { transport } = this;
    return new Listing(async function* () {
      for await (const page of rangePages(transport, "state/scan", agentId, options)) {
        yield page.records.map(recordOf) as Entry<T>[];
      }
    });
  }

  /** List the keys in a range that have a value. All pages are from one snapshot. */
  keys(agentId: string, options: KeyRange & ReadOptions = {}): Listing<string> {
    const { transport } = this;
    return new Listing(async function* () {
      for await (const page of rangePages(transport, "state/keys", agentId, options)) {
        yield page.keys;
      }
    });
  }

  /** Return the records of an agent that best match keywords, best first. */
  async search<T = Value>(
    agentId: string,
    query: string,
    options: SearchRange & ReadOptions = {},
  ): Promise<SearchHit<T>[]> {
    const { prefix, limit, offset } = options;
    const request = { agent_id: agentId, query, prefix, limit, offset, at: pointOf(options.at) };
    return (await this.transport.call("state/search", request, options)).hits.map(hitOf<T>);
  }

  /**
   * Write a value: JSON data, or a `Uint8Array`.
   *
   * @throws InvalidValueError if it cannot be stored exactly, such as NaN or a Map.
   */
  async put(
    agentId: string,
    key: string,
    value: unknown,
    options: KeyWriteOptions & ValueOptions = {},
  ): Promise<Commit> {
    return this.#write(putOf(agentId, key, value, options), options);
  }

  /** Delete a key. Its earlier versions stay in history; `erase` removes them. */
  delete(agentId: string, key: string, options: KeyWriteOptions = {}): Promise<Commit> {
    return this.#write(deleteOf(agentId, key), options);
  }

  /**
   * Run a function in a serializable transaction, commit, and return the function's result.
   *
   * If anything that it read through `tx` has changed, the function runs again, so it must have no
   * side effects. If it throws, nothing is written. Its reads appear in `explain` and `impact`.
   *
   * @throws ConflictError if the attempts or the time ran out.
   */
  transact<Result>(
    run: (tx: Transaction) => Result | Promise<Result>,
    options: TransactOptions = {},
  ): Promise<Result> {
    return transact(this.transport, run, options);
  }

  /** End watches and wait for the calls under way. A directory's last client stops its gateway. */
  close(): Promise<void> {
    return this.transport.close();
  }

  /** Close the client at the end of an `await using` block. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async #write(operation: Operation, options: KeyWriteOptions): Promise<Commit> {
    const { agent_id, key } = operation;
    const { ifVersion: version } = options;
    const request = {
      operations: [operation],
      preconditions: version === undefined ? [] : [{ agent_id, key, version }],
      reads: options.reads?.filter((receipt) => receipt !== undefined),
      ...metadataOf(options),
    };
    const { commit_ts, committed_at, versions } = await this.transport.call(
      "commit",
      request,
      options,
    );
    const committedAt = new Date(committed_at);
    return { commitTs: commit_ts, committedAt, version: versions[0] as number };
  }
}

/** Return a client for a target, or the client itself. */
export function clientOf(target: Statehouse | Target, options: ClientOptions = {}): Statehouse {
  return target instanceof Statehouse ? target : new Statehouse(target, options);
}
