/**
 * Waits for what aborted runs have left behind, so that their finished steps are not lost.
 *
 * An aborted run rejects at once, while LangGraph still has a queue of its checkpoints. It passes
 * each to the saver when the previous `put` has returned, so the saver sees only the head of that
 * queue. The queue is empty once a turn of the event loop passes without a call.
 *
 * An aborted run starts no further step, so the wait ends. A live run's queue is not waited for.
 */
import type { RunnableConfig } from "@langchain/core/runnables";
import type { Transport } from "../transport.js";
import { nextTurn } from "../waiting.js";
import { isAborted } from "./provenance.js";

interface Call {
  config: RunnableConfig;
  isWrite: boolean;
  result: Promise<unknown>;
}

const backlogs = new WeakMap<Transport, Backlog>();

/** Return the backlog of a client's savers. Closing the client stores it first. */
export function backlogOf(transport: Transport): Backlog {
  const existing = backlogs.get(transport);
  if (existing) return existing;
  const backlog = new Backlog();
  backlogs.set(transport, backlog);
  transport.beforeClose(() => backlog.drain());
  return backlog;
}

/** The calls of savers that are in progress, by thread. */
export class Backlog {
  readonly #calls = new Map<string, Set<Call>>();

  /** Track a write. */
  writing(threadId: string, config: RunnableConfig, result: Promise<void>): Promise<void> {
    return this.#track(threadId, { config, isWrite: true, result }, result);
  }

  /** Track a read. A run that is aborted while it loads its thread still stores its input. */
  reading<T>(threadId: string, config: RunnableConfig, result: Promise<T>): Promise<T> {
    return this.#track(threadId, { config, isWrite: false, result }, result);
  }

  /** Wait until the aborted runs of a thread have stored everything. */
  waitForAborted(threadId: string, reader: RunnableConfig): Promise<void> {
    // An aborted reader waits for no read, or it would wait for itself.
    const isAhead = (call: Call) => isAborted(call.config) && (call.isWrite || !isAborted(reader));
    return this.#waitFor(threadId, isAhead);
  }

  /** Wait until each thread that is being written has no checkpoint left in its queue. */
  async drain(): Promise<void> {
    await nextTurn();
    const willWrite = (call: Call) => call.isWrite || isAborted(call.config);
    await Promise.all(Array.from(this.#calls.keys(), (id) => this.#waitFor(id, willWrite)));
  }

  async #waitFor(threadId: string, matches: (call: Call) => boolean): Promise<void> {
    for (;;) {
      await nextTurn();
      const calls = [...(this.#calls.get(threadId) ?? [])].filter(matches);
      if (calls.length === 0) return;
      await Promise.allSettled(calls.map(({ result }) => result));
    }
  }

  async #track<T>(threadId: string, call: Call, result: Promise<T>): Promise<T> {
    const calls = this.#calls.get(threadId) ?? new Set();
    this.#calls.set(threadId, calls.add(call));
    try {
      return await result;
    } finally {
      calls.delete(call);
      if (calls.size === 0) this.#calls.delete(threadId);
    }
  }
}
