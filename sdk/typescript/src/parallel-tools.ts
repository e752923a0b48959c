/**
 * Keeps the parallel tools of a chat step from losing each other's updates.
 *
 * The node checks conditions against the stored key, so it cannot see that two tools of one step
 * have both built on one value. The step refuses the second of those writes.
 *
 * For that, a write must find the read that it follows, which an `AsyncLocalStorage` carries across
 * each `await`. A turn gives each tool call its own `Reader`. Elsewhere, each read gives one to the
 * code that called it. If a write has none, as outside Node.js, the step can only count the reads.
 */
import type { AsyncLocalStorage } from "node:async_hooks";
import { isNode } from "./node-http.js";

interface Reader {
  readonly owner: ParallelTools;
  readonly isTool: boolean;
  /** The reader of the same code's previous read. */
  readonly earlier: Reader | undefined;
  /** By address, how many of the key's writes it has seen; undefined once a write has used that. */
  readonly seen: Map<string, number | undefined>;
  /** Whether it stands for the read that a refusal has asked for, which may leave no reader. */
  isRetry?: boolean;
}

interface Key {
  writes: number;
  /** The reads since the last write. */
  reads: number;
  /** How many others had read the value that a write without a reader replaced, and may use it. */
  rivals: number;
  /** Whether one of them was refused. Its next read must not excuse the others. */
  isContested: boolean;
}

let storage: AsyncLocalStorage<Reader | undefined> | undefined;

/**
 * Call this before any tool begins. Node.js follows only the promises that are created afterwards,
 * and tools that await earlier ones would share their readers.
 */
export function followTools(): void {
  if (storage || !isNode()) return;
  storage = new (process.getBuiltinModule("node:async_hooks").AsyncLocalStorage)();
  storage.enterWith(undefined);
}

export class ParallelTools {
  readonly #keys = new Map<string, Key>();

  /** Attribute to one tool what the calling code reads and writes from now on. */
  beginTool(): void {
    this.#enter(true, undefined);
  }

  /** Call this before a read's first `await`, and the result with each address that it returns. */
  beginRead(): (address: string) => void {
    const { seen } = this.#nextReader();
    return (address) => {
      const key = this.#key(address);
      key.reads++;
      seen.set(address, key.writes);
    };
  }

  /** Return whether the calling code has read the key, but not its last write. */
  isOvertaken(address: string): boolean {
    const key = this.#key(address);
    const seen = this.#readerOf(address)?.seen.get(address);
    if (seen !== undefined) return seen < key.writes;
    return key.rivals > 0 && (key.reads === 0 || key.isContested);
  }

  /** Record that the calling code was told to read the key again. */
  noteRefusal(address: string): void {
    const key = this.#key(address);
    const reader = this.#readerOf(address);
    if (reader?.seen.get(address) === undefined) {
      key.rivals--;
      key.isContested = true;
    } else if (!reader.isRetry) return;
    if (this.#currentReader()?.isTool) return;
    const retry = this.#nextReader();
    retry.isRetry = true;
    retry.seen.set(address, key.writes);
  }

  noteWrite(address: string): void {
    const key = this.#key(address);
    const isOvertaken = this.isOvertaken(address); // An increment is buffered even so.
    const reader = this.#readerOf(address);
    const hasRead = reader?.seen.get(address) !== undefined;
    // A tool's own reader has all its reads, so the tool needs no counting.
    if (!hasRead && !isOvertaken) {
      key.rivals = this.#currentReader()?.isTool ? 0 : Math.max(key.reads - 1, 0);
      key.isContested = false;
    }
    key.writes++;
    key.reads = 0;
    if (isOvertaken || !(hasRead || key.rivals > 0)) return;
    // The callers of the code that read have its reader too, and may mean to overwrite the key.
    reader?.seen.set(address, undefined);
    this.#nextReader().seen.set(address, key.writes);
  }

  #key(address: string): Key {
    const key = this.#keys.get(address) ?? { writes: 0, reads: 0, rivals: 0, isContested: false };
    this.#keys.set(address, key);
    return key;
  }

  #currentReader(): Reader | undefined {
    const reader = storage?.getStore();
    return reader?.owner === this ? reader : undefined;
  }

  #readerOf(address: string): Reader | undefined {
    let reader = this.#currentReader();
    while (reader && !reader.seen.has(address)) reader = reader.earlier;
    return reader;
  }

  #nextReader(): Reader {
    const current = this.#currentReader();
    return current?.isTool ? current : this.#enter(false, current);
  }

  #enter(isTool: boolean, earlier: Reader | undefined): Reader {
    const reader = { owner: this, isTool, earlier, seen: new Map() };
    storage?.enterWith(reader);
    return reader;
  }
}
