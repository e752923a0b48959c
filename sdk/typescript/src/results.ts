/** The results of history calls: the gateway's types, in JavaScript's conventions. */
import { fromBase64, type Json } from "./json.js";
import type { Value } from "./records.js";
import type { Schemas } from "./transport.js";

/** The fields that hold an application's data, whose names must not change. */
export const VERBATIM = [
  "answers",
  "arguments",
  "extra",
  "fields",
  "state",
  "system_change",
  "updates",
  "value",
] as const;
const TIMES = ["committed_at", "started_at", "ended_at"] as const;

type CamelCase<Name> = Name extends `${infer Head}_${infer Tail}`
  ? `${Head}${Capitalize<CamelCase<Tail>>}`
  : Name;

type Field<Name, T> = Name extends "value"
  ? Value
  : Name extends "arguments"
    ? Json
    : Name extends (typeof VERBATIM)[number]
      ? T
      : Name extends (typeof TIMES)[number]
        ? Date | Exclude<T, string>
        : Result<T>;

/** A type of the gateway with camelCase names, times as `Date`, and bytes as `Uint8Array`. */
export type Result<T> = T extends readonly unknown[]
  ? { [Index in keyof T]: Result<T[Index]> }
  : T extends object
    ? { [Name in keyof T as CamelCase<Exclude<Name, "value_base64">>]: Field<Name, T[Name]> }
    : T;

export function resultOf<T>(response: T): Result<T> {
  return convert(response) as Result<T>;
}

function convert(part: unknown): unknown {
  if (Array.isArray(part)) return part.map(convert);
  if (typeof part !== "object" || part === null) return part;
  const { value_base64, ...fields } = part as Record<string, unknown>;
  if (typeof value_base64 === "string") fields.value = fromBase64(value_base64);
  const result: Record<string, unknown> = {};
  for (const [name, field] of Object.entries(fields)) {
    const camelCase = name.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase());
    if (VERBATIM.some((verbatim) => verbatim === name)) result[camelCase] = field;
    else if (TIMES.some((time) => time === name) && field) result[camelCase] = new Date(`${field}`);
    else result[camelCase] = convert(field);
  }
  return result;
}

/** One commit, with the operations that were asked for. */
export type ReplayEvent = Result<Schemas["Event"]>;
/** The keys that differ between the states at commits `a` and `b`. */
export type Diff = Result<Schemas["Diff"]>;
/** The commits that led to a value, nearest first. `truncated` is whether `limit` cut any. */
export type Explanation = Result<Schemas["Explanation"]>;
/** The readers of a version, oldest first. If `trimmed`, retention may have removed some. */
export type Impact = Result<Schemas["Impact"]>;
/** A thread, session or chat as messages and steps, whichever framework wrote it. */
export type Conversation = Result<Schemas["Conversation"]>;
/** A new fork. It continues from its parent's `commitTs`, and was created in commit `forkedAt`. */
export type ForkPoint = Result<Schemas["ForkPoint"]>;
/** What a merge wrote. `commitTs` is null for a dry run, or if there was nothing to merge. */
export type Merge = Result<Schemas["Merge"]>;
/** What was erased, the members that are still `waiting`, and the copies that are `remaining`. */
export type ErasureStatus = Result<Schemas["ErasureStatus"]>;
