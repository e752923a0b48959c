/** Keys and values: the public types, and their conversion to and from the gateway's. */
import { fromBase64, type Json, type Path, parse, reject, stringify, toBase64 } from "./json.js";
import type { Names } from "./option-names.js";
import {
  type CallOptions,
  type Schemas,
  WRITE_CALL_NAMES,
  type WriteCallOptions,
} from "./transport.js";

/** A stored value: JSON, or bytes as the entire value. */
export type Value = Json | Uint8Array;

/** A point in history, inclusive: a commit number, a time, or a label of the agent. */
export type At = number | Date | string;

/** The version of a key that a read returned. Pass it unchanged in the `reads` of a write. */
export type Receipt = Schemas["Receipt"];

/** A key as it was read. `T` is not checked against the stored value. */
export type StateRecord<T = Value> = Version &
  ({ exists: true; value: T } | { exists: false; value: undefined });

/** A record that has a value. */
export type Entry<T = Value> = StateRecord<T> & { exists: true };

/** What a record says about a version of a key. */
export interface Version {
  key: string;
  /** Counts the key's writes and deletes. 0 if it was never written, or is not yet committed. */
  version: number;
  /** The commit that wrote this version. */
  commitTs: number;
  committedAt: Date | undefined;
  /** The commit whose state was read. Pass it as `at` to read more of the same snapshot. */
  servedAt: number;
  /** Whether the value was erased. */
  erased: boolean;
  /** Whether retention removed this version. */
  trimmed: boolean;
  /** Undefined for the uncommitted write of a transaction or step. */
  receipt: Receipt | undefined;
}

/** A record that a search found. A higher score is better. */
export type SearchHit<T = Value> = Entry<T> & { score: number };

/** The options of reads. */
export interface ReadOptions extends CallOptions {
  /** Defaults to the latest state, which includes every acknowledged write. */
  at?: At | undefined;
}

/** A range of keys, in bytewise order. */
export interface KeyRange {
  prefix?: string;
  /** Start after this key, such as the last one of the previous page. */
  after?: string | undefined;
  reverse?: boolean | undefined;
  /** Defaults to all keys. */
  limit?: number | undefined;
}

/** What a keyword search covers. */
export interface SearchRange {
  prefix?: string;
  /**
   * Conditions as in `query`, applied before `limit`. A transaction or a step cannot test its own
   * writes, so its search throws if it finds a key that it has put or incremented.
   */
  where?: Record<string, unknown>;
  /** From 1 to 1,000. Defaults to 10. */
  limit?: number | undefined;
  /** The number of better hits to skip. */
  offset?: number | undefined;
}

/** Who writes, and why. History shows it with the commit. */
export interface Metadata {
  actor?: string | undefined;
  reason?: string | undefined;
  runId?: string | undefined;
  toolCallId?: string | undefined;
  /** The commits that caused this one. */
  causedBy?: number[] | undefined;
  extra?: Record<string, string> | undefined;
}

/** The options of writes. */
export interface WriteOptions extends WriteCallOptions, Metadata {}

/** The options of a value. */
export interface ValueOptions {
  /** Delete the value this long after the commit. */
  ttlSeconds?: number | undefined;
}

export const WRITE_NAMES: Names<WriteOptions> = {
  ...WRITE_CALL_NAMES,
  actor: true,
  reason: true,
  runId: true,
  toolCallId: true,
  causedBy: true,
  extra: true,
};
export const VALUE_NAMES: Names<ValueOptions> = { ttlSeconds: true };

/** Commits are timed in microseconds, so a `Date` stands for the whole of its millisecond. */
export function pointOf(at: At | undefined, microsecond: "first" | "last" = "last") {
  if (!(at instanceof Date)) return at;
  const time = parse(stringify(at)) as string;
  return microsecond === "last" ? time.replace("Z", "999Z") : time;
}

export function metadataOf({ actor, reason, runId, toolCallId, causedBy, extra }: Metadata) {
  return { actor, reason, run_id: runId, tool_call_id: toolCallId, caused_by: causedBy, extra };
}

export function recordOf<T>(record: Schemas["Record"]): StateRecord<T> {
  const { key, exists, version, erased, trimmed, receipt } = record;
  return {
    key,
    exists,
    value: exists ? decodeValue(record) : undefined,
    version,
    commitTs: record.commit_ts,
    committedAt: record.committed_at ? new Date(record.committed_at) : undefined,
    servedAt: receipt.served_at,
    erased,
    trimmed,
    receipt,
  } as StateRecord<T>;
}

export function hitOf<T>({ record, score }: Schemas["Hit"]): SearchHit<T> {
  return { ...recordOf(record), score } as SearchHit<T>;
}

/** A value as the gateway sends and receives it. */
export interface EncodedValue {
  value?: unknown;
  value_base64?: string;
}

/** Check and copy a value, so that later changes to it are not written. */
export function encodeValue(value: unknown): EncodedValue {
  if (value instanceof Uint8Array) return { value_base64: toBase64(value) };
  return { value: parse(stringify(value, wellFormed)) };
}

function wellFormed(part: unknown, path: Path): unknown {
  if (typeof part !== "string" || part.isWellFormed()) return part;
  reject(path, "has an unpaired surrogate, such as half of an emoji; call toWellFormed() on it");
}

export function decodeValue({ value, value_base64 }: EncodedValue): Value {
  return value_base64 === undefined ? (value as Json) : fromBase64(value_base64);
}
