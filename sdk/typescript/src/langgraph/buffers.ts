/** Restores Node's `Buffer`s, which LangGraph's serializer turns into other types. */

/** How `Buffer.prototype.toJSON` begins, which the serializer calls for a nested one. */
const BUFFER_JSON = '{"type":"Buffer","data":[';

const hasBuffers = typeof Buffer === "function";

export function isBuffer(value: unknown): boolean {
  return hasBuffers && Buffer.isBuffer(value);
}

/** Return bytes as a `Buffer`, if the runtime has that class. */
export function asBuffer(bytes: Uint8Array): Uint8Array {
  return hasBuffers ? Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length) : bytes;
}

/** Restore the `Buffer`s in a value that was just loaded from this JSON. It is changed in place. */
export function withBuffers(value: unknown, json: string): unknown {
  return json.includes(BUFFER_JSON) ? restore(value) : value;
}

function restore(value: unknown): unknown {
  if (typeof value !== "object" || value === null || ArrayBuffer.isView(value)) return value;
  if (isBufferJson(value)) return asBuffer(Uint8Array.from(value.data));
  if (value instanceof Map) return new Map(restore([...value]) as [unknown, unknown][]);
  if (value instanceof Set) return new Set(restore([...value]) as unknown[]);
  for (const [name, part] of Object.entries(value)) {
    const restored = restore(part);
    if (restored !== part) Reflect.set(value, name, restored);
  }
  return value;
}

function isBufferJson(value: object): value is { data: number[] } {
  const { type, data } = value as Record<string, unknown>;
  if (type !== "Buffer" || !Array.isArray(data) || Object.keys(value).length !== 2) return false;
  return data.every((byte) => Number.isInteger(byte) && byte >= 0 && byte <= 255);
}
