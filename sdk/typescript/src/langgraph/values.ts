/** Serializes a checkpoint's values for the gateway, which never parses them. */
import type { SerializerProtocol } from "@langchain/langgraph-checkpoint";
import { InvalidValueError } from "../errors.js";
import { fromBase64, toBase64 } from "../json.js";
import type { RequestOf, Schemas } from "../transport.js";
import { asBuffer, isBuffer, withBuffers } from "./buffers.js";

export type SerializedValue = Schemas["SerializedValue"];

/** The serialized values of a checkpoint, by channel. */
export type Values = ReadonlyMap<string, SerializedValue>;

const utf8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** What the default serializer writes in place of a whole value, if any part of it throws. */
const PLACEHOLDER = "[unable to serialize, circular reference is too complex to analyze]";
const PLACEHOLDER_JSON = JSON.stringify(PLACEHOLDER);

/**
 * Converts values with a LangGraph serializer.
 *
 * Each method that serializes does so before it first yields, because the application may go on to
 * change the value.
 */
export class Codec {
  readonly #serde: SerializerProtocol;
  readonly #isDefault: boolean;

  /** Only the default serializer is known to write compact, valid JSON. */
  constructor(serde: SerializerProtocol, isDefault: boolean) {
    this.#serde = serde;
    this.#isDefault = isDefault;
  }

  /** @throws InvalidValueError, which names the `channel`, if the serializer drops the value. */
  async dump(value: unknown, channel: string): Promise<SerializedValue> {
    const [kind, bytes] = await this.#serde.dumpsTyped(value);
    const text = kind === "json" ? textOf(bytes) : undefined;
    if (text === PLACEHOLDER_JSON && value !== PLACEHOLDER) {
      throw new InvalidValueError(
        "InvalidValue",
        `LangGraph cannot serialize ${JSON.stringify(channel)}, so it was not stored. It has a ` +
          "bigint, which you can convert to a string, or a `toJSON` or a getter that throws",
      );
    }
    // Another serializer may call its ciphertext JSON. As `data`, it does not count as searchable.
    const isJson = text !== undefined && (this.#isDefault || parsesAsJson(text));
    if (isJson) return { text };
    const is_buffer = kind === "bytes" && isBuffer(value);
    return { kind, data: toBase64(bytes), ...(is_buffer && { is_buffer }) };
  }

  /**
   * Serialize channels, except those that are `kept` as the parent has them.
   *
   * A list is split into its items, so that it is stored incrementally.
   */
  async dumpChannels(
    channels: [string, unknown][],
    parent: Values | undefined,
    kept: readonly string[] = [],
  ): Promise<Values> {
    const dump = async ([name, value]: [string, unknown]): Promise<[string, SerializedValue]> => {
      const stored = parent?.get(name);
      if (stored && kept.includes(name)) return [name, stored];
      const whole = await this.dump(value, name);
      if (!this.#isDefault || !whole.text?.startsWith("[")) return [name, whole];
      return [name, { items: itemsOf(whole.text, stored?.items ?? []) }];
    };
    return new Map(await Promise.all(channels.map(dump)));
  }

  async load(value: SerializedValue): Promise<unknown> {
    const { text, items, kind = "json", data = "", is_buffer } = value;
    const json = items ? `[${items.join(",")}]` : text;
    if (json === undefined) {
      const bytes = fromBase64(data);
      return this.#serde.loadsTyped(kind, is_buffer ? asBuffer(bytes) : bytes);
    }
    if (!this.#isDefault) return this.#serde.loadsTyped(kind, new TextEncoder().encode(json));
    return withBuffers(await this.#serde.loadsTyped(kind, json), json);
  }
}

function parsesAsJson(text: string): boolean {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

const [QUOTE, BACKSLASH, COMMA, OPEN_LIST, CLOSE_LIST, OPEN_OBJECT, CLOSE_OBJECT] =
  new TextEncoder().encode('"\\,[]{}');

/** Split the JSON of a list, which usually begins with the expected items. */
export function itemsOf(list: string, expected: readonly string[]): string[] {
  const items: string[] = [];
  let position = 1;
  for (const item of expected) {
    const end = position + item.length;
    if (list.slice(position, end) !== item || (list[end] !== "," && list[end] !== "]")) break;
    items.push(item);
    position = end + 1;
  }
  // Decoding copies each item. A slice would keep the whole text in memory.
  const rest = new TextEncoder().encode(list.slice(position));
  for (let index = 0, start = 0, depth = 0, isInString = false; index < rest.length; index++) {
    const byte = rest[index];
    if (byte === BACKSLASH) index++;
    else if (byte === QUOTE) isInString = !isInString;
    else if (isInString) continue;
    else if (byte === OPEN_LIST || byte === OPEN_OBJECT) depth++;
    else if (depth > 0 && (byte === CLOSE_LIST || byte === CLOSE_OBJECT)) depth--;
    else if (depth === 0 && (byte === COMMA || byte === CLOSE_LIST) && index > start) {
      items.push(utf8.decode(rest.subarray(start, index)));
      start = index + 1;
    }
  }
  return items;
}

function textOf(bytes: Uint8Array): string | undefined {
  try {
    // The default serializer writes nothing for a function, which JSON reads as null in a list.
    return utf8.decode(bytes) || "null";
  } catch {
    return undefined;
  }
}

type Changes = Pick<RequestOf<"langgraph/checkpoints/put">, "values" | "appended" | "unchanged">;

/**
 * Describe values by how they differ from the parent checkpoint's.
 *
 * This compares content, never identity: applications change messages in place.
 */
export function changesOf(values: Values, parent: Values): Changes {
  const whole: [string, SerializedValue][] = [];
  const appended: [string, Schemas["ListChange"]][] = [];
  const unchanged: string[] = [];
  for (const [name, value] of values) {
    const before = parent.get(name);
    if (value.items && before?.items) {
      const kept = commonLength(value.items, before.items);
      appended.push([name, { kept, items: value.items.slice(kept) }]);
    } else if (before && isSameScalar(value, before)) {
      unchanged.push(name);
    } else {
      whole.push([name, value]);
    }
  }
  return { values: Object.fromEntries(whole), appended: Object.fromEntries(appended), unchanged };
}

/** Return all values of a listed checkpoint, given those of the one before it in its page. */
export function listedValues(
  { values, appended = {}, unchanged = [] }: Schemas["ListedCheckpoint"],
  previous: Record<string, SerializedValue>,
): Record<string, SerializedValue> {
  const lists = Object.entries(appended).map(([name, { kept, items }]) => {
    return [name, { items: (previous[name]?.items ?? []).slice(0, kept).concat(items) }];
  });
  const same = unchanged.map((name) => [name, previous[name]]);
  return Object.fromEntries([...Object.entries(values), ...lists, ...same]);
}

function commonLength(first: string[], second: string[]): number {
  const index = first.findIndex((item, position) => item !== second[position]);
  return index < 0 ? first.length : index;
}

function isSameScalar(first: SerializedValue, second: SerializedValue): boolean {
  const isSameType = first.kind === second.kind && first.is_buffer === second.is_buffer;
  return isSameType && first.text === second.text && first.data === second.data;
}

/** Return the approximate memory that values hold. */
export function sizeBytes(values: Values): number {
  let size = 0;
  for (const { text, data, items } of values.values()) {
    for (const part of items ?? [text ?? data ?? ""]) size += 2 * part.length + 32;
  }
  return size;
}
