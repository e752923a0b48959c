/** Serializes a checkpoint's values for the gateway, which never parses them. */
import type { SerializerProtocol } from "@langchain/langgraph-checkpoint";
import { fromBase64, toBase64 } from "../json.js";
import type { RequestOf, Schemas } from "../transport.js";

export type SerializedValue = Schemas["SerializedValue"];

/** The serialized values of a checkpoint, by channel. */
export type Values = ReadonlyMap<string, SerializedValue>;

const utf8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/**
 * Converts values with a LangGraph serializer.
 *
 * Each method that serializes does so before it first yields, because the application may go on to
 * change the value.
 */
export class Codec {
  readonly #serde: SerializerProtocol;
  readonly #isDefault: boolean;

  /** Only the default serializer is known to write a list as the JSON of its items. */
  constructor(serde: SerializerProtocol, isDefault: boolean) {
    this.#serde = serde;
    this.#isDefault = isDefault;
  }

  async dump(value: unknown): Promise<SerializedValue> {
    const [kind, bytes] = await this.#serde.dumpsTyped(value);
    const text = kind === "json" ? textOf(bytes) : undefined;
    return text === undefined ? { kind, data: toBase64(bytes) } : { text };
  }

  /** Serialize channels. A list is split into its items, so that it is stored incrementally. */
  async dumpChannels(channels: [string, unknown][]): Promise<Values> {
    const dump = async ([name, value]: [string, unknown]) =>
      [name, await (this.#isSplit(value) ? this.#dumpItems(value) : this.dump(value))] as const;
    return new Map(await Promise.all(channels.map(dump)));
  }

  load({ text, items, kind = "json", data = "" }: SerializedValue): Promise<unknown> {
    const json = items ? `[${items.join(",")}]` : text;
    if (json === undefined) return this.#serde.loadsTyped(kind, fromBase64(data));
    return this.#serde.loadsTyped(kind, this.#isDefault ? json : new TextEncoder().encode(json));
  }

  #isSplit(value: unknown): value is unknown[] {
    if (!this.#isDefault || !Array.isArray(value) || "toJSON" in value) return false;
    // On their own, these items are serialized differently than in a list.
    return !value.some((item) => item instanceof Uint8Array || /^(fun|sym)/.test(typeof item));
  }

  async #dumpItems(list: unknown[]): Promise<SerializedValue> {
    const items = await Promise.all(Array.from(list, (item) => this.#serde.dumpsTyped(item)));
    return { items: items.map(([, bytes]) => utf8.decode(bytes)) };
  }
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
 * This compares content, never versions or identity: applications change messages in place.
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

function commonLength(first: string[], second: string[]): number {
  const index = first.findIndex((item, position) => item !== second[position]);
  return index < 0 ? first.length : index;
}

function isSameScalar(first: SerializedValue, second: SerializedValue): boolean {
  return first.text === second.text && first.data === second.data && first.kind === second.kind;
}

/** Return the approximate memory that values hold. */
export function sizeBytes(values: Values): number {
  let size = 0;
  for (const { text, data, items } of values.values()) {
    for (const part of items ?? [text ?? data ?? ""]) size += 2 * part.length + 32;
  }
  return size;
}
