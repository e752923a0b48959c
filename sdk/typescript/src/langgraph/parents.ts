/** Remembers the checkpoint that each graph last read or wrote, so a child sends only changes. */
import { sizeBytes, type Values } from "./values.js";

/** A stored checkpoint. The gateway checks `etag`, so an entry can never be harmfully stale. */
export interface Parent {
  threadId: string;
  id: string;
  etag: string;
  values: Values;
}

const ENTRY_OVERHEAD_BYTES = 512;

/** A least-recently-written cache with a bound in bytes. */
export class Parents {
  readonly #entries = new Map<string, { parent: Parent; size: number }>();
  readonly #capacityBytes: number;
  #size = 0;

  constructor(capacityBytes: number) {
    this.#capacityBytes = capacityBytes;
  }

  get(graph: string, id: string | undefined): Parent | undefined {
    const parent = this.#entries.get(graph)?.parent;
    return parent?.id === id ? parent : undefined;
  }

  set(graph: string, parent: Parent): void {
    this.#delete(graph);
    const size = sizeBytes(parent.values) + ENTRY_OVERHEAD_BYTES;
    if (size > this.#capacityBytes) return;
    this.#entries.set(graph, { parent, size });
    this.#size += size;
    for (const oldest of this.#entries.keys()) {
      if (this.#size <= this.#capacityBytes) break;
      this.#delete(oldest);
    }
  }

  deleteThread(threadId: string): void {
    for (const [graph, { parent }] of this.#entries) {
      if (parent.threadId === threadId) this.#delete(graph);
    }
  }

  #delete(graph: string): void {
    this.#size -= this.#entries.get(graph)?.size ?? 0;
    this.#entries.delete(graph);
  }
}
