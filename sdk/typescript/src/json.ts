/**
 * JSON without loss.
 *
 * `JSON.parse` rounds integers beyond 2^53, and `JSON.stringify` turns NaN into null and a Map into
 * `{}`. These functions return the same value or throw.
 */
import { InvalidValueError } from "./errors.js";

/** A stored value. Integers beyond `Number.MAX_SAFE_INTEGER` are read as `bigint`. */
export type Json = null | boolean | number | bigint | string | Json[] | { [name: string]: Json };

const DEPTH_MAX = 500;

/** Returns what to encode in place of a part, or throws by calling `reject`. */
export type Replacer = (part: unknown, path: Path) => unknown;

/** The names and indexes that lead to a part of a value. */
export type Path = (string | number)[];

/**
 * Encode a value. As in `JSON.stringify`, `toJSON` is used, undefined properties are omitted, and
 * unpaired surrogates are escaped. `replace` sees every part, including property names.
 *
 * @throws InvalidValueError if any other part would not read back as it is.
 */
export function stringify(value: unknown, replace: Replacer = (part) => part): string {
  return encode(value, [], replace);
}

function encode(given: unknown, path: Path, replace: Replacer): string {
  if (given instanceof Date && Number.isNaN(given.getTime())) reject(path, "is an invalid Date");
  const value = replace(hasToJson(given) ? given.toJSON() : given, path);
  switch (typeof value) {
    case "string":
      return JSON.stringify(value);
    case "number":
      return encodeNumber(value, path);
    case "bigint":
    case "boolean":
      return String(value);
    case "object":
      return value === null ? "null" : encodeObject(value, path, replace);
    default:
      return reject(path, value === undefined ? "is undefined; use null" : `is a ${typeof value}`);
  }
}

function hasToJson(value: unknown): value is { toJSON(): unknown } {
  // A Buffer's `toJSON` returns an object that does not read back as bytes.
  if (typeof value !== "object" || value === null || ArrayBuffer.isView(value)) return false;
  return "toJSON" in value && typeof value.toJSON === "function";
}

function encodeNumber(value: number, path: Path): string {
  if (!Number.isFinite(value)) reject(path, `is ${value}, which JSON cannot represent`);
  if (Object.is(value, -0)) return "-0.0";
  // JavaScript prints 2 ** 60 as 1152921504606847000, which as an integer is a different number.
  const isInexact = Number.isInteger(value) && !Number.isSafeInteger(value);
  return isInexact ? value.toExponential() : String(value);
}

function encodeObject(value: object, path: Path, replace: Replacer): string {
  if (path.length > DEPTH_MAX) reject(path.slice(0, 5), "is circular or nested too deeply");
  const child = (name: string | number, part: unknown) => {
    path.push(name);
    const label = typeof name === "string" ? `${encode(name, path, replace)}:` : "";
    const text = label + encode(part, path, replace);
    path.pop();
    return text;
  };
  if (Array.isArray(value)) return `[${Array.from(value, (item, index) => child(index, item))}]`;
  const kind = Object.prototype.toString.call(value).slice("[object ".length, -1);
  if (kind !== "Object") reject(path, `has the type ${kind}; convert it to plain data`);
  const entries = Object.entries(value).filter(([, part]) => part !== undefined);
  return `{${entries.map(([name, part]) => child(name, part))}}`;
}

/** Throw an `InvalidValueError` for a part of a value. */
export function reject(path: Path, problem: string): never {
  const steps = path.map((step) => (typeof step === "number" ? `[${step}]` : `.${step}`));
  const message = `$${steps.join("")} ${problem}. Nothing was written`;
  throw new InvalidValueError("InvalidValue", message.toWellFormed());
}

/** Decode JSON. An integer that a `number` cannot hold exactly becomes a `bigint`. */
export function parse(text: string): Json {
  const spans = /\d{16}/.test(text) ? unsafeIntegers(text) : [];
  if (spans.length === 0) return JSON.parse(text);
  // Node 20 does not show a reviver the source text, so the digits pass through as strings.
  const marker = crypto.randomUUID();
  let quoted = "";
  let position = 0;
  for (const [start, end] of spans) {
    quoted += `${text.slice(position, start)}"${marker}${text.slice(start, end)}"`;
    position = end;
  }
  return JSON.parse(quoted + text.slice(position), (_, value) =>
    typeof value === "string" && value.startsWith(marker)
      ? BigInt(value.slice(marker.length))
      : value,
  );
}

/** Return the start and end of every integer outside the safe range, skipping strings. */
function unsafeIntegers(text: string): [number, number][] {
  const spans: [number, number][] = [];
  const tokens = /"|-?\d[\d.eE+-]*/g;
  for (let match = tokens.exec(text); match; match = tokens.exec(text)) {
    const [token] = match;
    if (token === '"') tokens.lastIndex = endOfString(text, tokens.lastIndex);
    else if (/^-?\d{16,}$/.test(token) && !Number.isSafeInteger(Number(token))) {
      spans.push([match.index, tokens.lastIndex]);
    }
  }
  return spans;
}

function endOfString(text: string, start: number): number {
  for (let quote = text.indexOf('"', start); quote >= 0; quote = text.indexOf('"', quote + 1)) {
    let backslashes = 0;
    while (text[quote - 1 - backslashes] === "\\") backslashes++;
    if (backslashes % 2 === 0) return quote + 1;
  }
  return text.length;
}

/** Encode bytes as Base64. */
export function toBase64(bytes: Uint8Array): string {
  let binary = "";
  for (let start = 0; start < bytes.length; start += 8192) {
    binary += String.fromCharCode(...bytes.subarray(start, start + 8192));
  }
  return btoa(binary);
}

/** Decode Base64. */
export function fromBase64(text: string): Uint8Array {
  return Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
}
