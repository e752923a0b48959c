/** The transport of `lease.client`. */
import { WRITES } from "./openapi.js";
import type { HttpTransport, Transport } from "./transport.js";

/** Names leases in every write, which the node then refuses unless they are all still held. */
export class FencedTransport implements Transport {
  readonly namespace: string;
  readonly timeoutMs: number;
  readonly #writes = new Set<Promise<unknown>>();
  readonly #beforeClose = new Set<() => Promise<void>>();

  constructor(
    readonly unfenced: HttpTransport,
    /** In the form of the header `Statehouse-Lease`, the outermost first. */
    readonly leases: readonly string[],
    /** That of the innermost lease. */
    readonly signal: AbortSignal,
  ) {
    this.namespace = unfenced.namespace;
    this.timeoutMs = unfenced.timeoutMs;
  }

  call: Transport["call"] = async (name, body, options, key) => {
    const result = this.unfenced.call(name, body, options, key, this.leases);
    if (WRITES.has(name)) this.#writes.add(result);
    try {
      return await result;
    } finally {
      this.#writes.delete(result);
    }
  };

  startOfWatch: Transport["startOfWatch"] = (...given) => this.unfenced.startOfWatch(...given);
  watch: Transport["watch"] = (...given) => this.unfenced.watch(...given);
  close: Transport["close"] = () => this.unfenced.close();

  beforeClose(task: () => Promise<void>): () => void {
    this.#beforeClose.add(task);
    return () => this.#beforeClose.delete(task);
  }

  /** Wait for the writes that are under way, and for the checkpoints that savers have queued. */
  async finishWrites(): Promise<void> {
    for (const task of this.#beforeClose) await task();
    await Promise.allSettled(this.#writes);
  }
}
