/** The options of the client's methods. */
import type { Names } from "./option-names.js";
import {
  type At,
  type ReadOptions,
  type Receipt,
  WRITE_NAMES,
  type WriteOptions,
} from "./records.js";
import type { CallOptions } from "./transport.js";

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

export const KEY_WRITE_NAMES: Names<KeyWriteOptions> = {
  ...WRITE_NAMES,
  ifVersion: true,
  reads: true,
};

/** The options of `replay`. Both ends are inclusive. */
export interface ReplayOptions extends CallOptions {
  start?: At | undefined;
  end?: At | undefined;
  /** The maximum number of commits. Defaults to all. */
  limit?: number | undefined;
  /** Only operations on keys with this prefix. */
  prefix?: string;
  /** Only the commits of this run. */
  runId?: string;
  /** Only the commits that name this one in `causedBy`. */
  causedBy?: number;
  /** Include what each commit read. */
  withReads?: boolean | undefined;
  /** Include the record that each operation replaced. */
  withBefore?: boolean | undefined;
}

/** The options of `watch`. `timeoutMs` bounds each wait for a connection. */
export interface WatchOptions extends CallOptions {
  /** Only operations on keys with this prefix. */
  prefix?: string;
  /** Start after this commit; 0 is the beginning. Defaults to the call of `watch`. */
  after?: number | undefined;
}

/** The options of `diff`. Both points default to now. */
export interface DiffOptions extends CallOptions {
  a?: At | undefined;
  b?: At | undefined;
  /** Take the second state from this agent. */
  other?: string;
  prefix?: string;
}

/** The options of `explain`. */
export interface ExplainOptions extends GetOptions {
  /** The maximum number of commits, up to 10,000. Defaults to 1,000. */
  limit?: number | undefined;
}

/** The options of `impact`. */
export interface ImpactOptions extends CallOptions {
  /** Defaults to the latest. */
  version?: number | undefined;
  /** Include adjacent versions that wrote the same value again. */
  withRepeats?: boolean | undefined;
  /** Read one page of at most this many readers, up to 1,000. Defaults to all pages. */
  limit?: number | undefined;
  /** The `next` of the previous page. Pass its `version` too. */
  after?: number | undefined;
}

/** The options of `conversation`. */
export interface ConversationOptions extends ReadOptions {
  /** The `path` of a subgraph or sub-agent. */
  path?: string | undefined;
  /** Only this many of the latest steps, up to 1,000. */
  limit?: number | undefined;
  /** The `earlier` of the previous page. Pass its `commitTs` as `at`. */
  before?: string | undefined;
}

/** The options of `fork`. */
export interface ForkOptions extends WriteOptions {
  /** The point to continue from. Defaults to now. */
  at?: At | undefined;
}

export const FORK_NAMES: Names<ForkOptions> = { ...WRITE_NAMES, at: true };

/** How to resolve a key that both agents changed. */
export type MergeStrategy = "source" | "target" | "union" | "error";

/** The options of `merge`. */
export interface MergeOptions extends WriteOptions {
  /** One for all keys, or one for each key prefix. */
  strategy?: MergeStrategy | Record<string, MergeStrategy> | undefined;
  prefix?: string;
  /** Let `prefix` and those of `strategy` end within a name, as `user-1` does in `user-10`. */
  partialNames?: boolean | undefined;
  /** The point of the source to merge. Defaults to now. */
  sourceAt?: At | undefined;
  /** Only report what would be written, and the conflicts. */
  dryRun?: boolean | undefined;
}

export const MERGE_NAMES: Names<MergeOptions> = {
  ...WRITE_NAMES,
  strategy: true,
  prefix: true,
  partialNames: true,
  sourceAt: true,
  dryRun: true,
};

/** The options of `erase`. Set exactly one of `key`, `prefix` and `everything`. */
export interface EraseOptions extends WriteOptions {
  key?: string;
  prefix?: string;
  /** Let `prefix` end within a name, so that `user-1` also matches `user-10`. */
  partialNames?: boolean | undefined;
  everything?: boolean | undefined;
  /** Only values that were written before this commit. */
  before?: number;
  /** Erase the same keys in all descendants too. */
  forks?: boolean | undefined;
  /** With `everything`, also remove the agent. */
  remove?: boolean | undefined;
  /** Only report what would be erased, and what would remain. */
  dryRun?: boolean | undefined;
}

export const ERASE_NAMES: Names<EraseOptions> = {
  ...WRITE_NAMES,
  key: true,
  prefix: true,
  partialNames: true,
  everything: true,
  before: true,
  forks: true,
  remove: true,
  dryRun: true,
};
