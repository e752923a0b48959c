/**
 * Sends the results of a step's tasks in the request of the checkpoint that applies them.
 *
 * LangGraph calls `putWrites` just before the `put` of the next checkpoint, but calls `put` only
 * once the previous one has returned. A result therefore waits for that previous call, if it is in
 * flight, and then for one turn of the event loop. No call returns before its own data is durable.
 */
import type { Schemas } from "../transport.js";
import { nextTurn } from "../waiting.js";

type TaskResult = Schemas["TaskResult"];

/** As many results as the gateway puts into one commit. */
const RESULTS_MAX = 100;
const RESULTS_LENGTH_MAX = 250_000;

interface Offer {
  checkpointId: string;
  result: TaskResult;
  /** Set when a checkpoint takes the result: whether that request stored it. */
  isStored?: Promise<boolean>;
}

/** The writes of one saver that are in progress. A `graph` is a thread and its `checkpoint_ns`. */
export class GroupCommit {
  /** The latest `put` of each thread. */
  readonly #puts = new Map<string, { graph: string; ended: Promise<void>; end(): void }>();
  readonly #offers = new Map<string, Set<Offer>>();
  readonly #writes = new Map<string, Set<Promise<unknown>>>();

  /** Track a call of `putWrites`. */
  async writing(graph: string, call: Promise<void>): Promise<void> {
    add(this.#writes, graph, call);
    try {
      await call;
    } finally {
      remove(this.#writes, graph, call);
    }
  }

  /** Send the results of a graph's finished tasks now, and wait until they are stored. */
  async waitForWrites(threadId: string, graph: string): Promise<void> {
    this.#puts.get(threadId)?.end();
    await Promise.allSettled(this.#writes.get(graph) ?? []);
  }

  /**
   * Wait for the next checkpoint, and return whether it has stored the result.
   *
   * Writes that need their own commit pass no result. They wait too, which preserves commit order.
   */
  async offer(
    threadId: string,
    graph: string,
    checkpointId: string,
    result: TaskResult | undefined,
  ): Promise<boolean> {
    const offer: Offer | undefined = result && { checkpointId, result };
    if (offer) add(this.#offers, graph, offer);
    const previous = this.#puts.get(threadId);
    if (previous?.graph === graph) await previous.ended;
    await nextTurn();
    if (offer) remove(this.#offers, graph, offer);
    return offer?.isStored ?? false;
  }

  /** Track a call of `put`. A new graph's checkpoint releases the results that wait for another. */
  async putting<T>(threadId: string, graph: string, call: () => Promise<T>): Promise<T> {
    this.#puts.get(threadId)?.end();
    let end = () => {};
    const ended = new Promise<void>((resolve) => {
      end = resolve;
    });
    const put = { graph, ended, end };
    this.#puts.set(threadId, put);
    try {
      return await call();
    } finally {
      end();
      if (this.#puts.get(threadId) === put) this.#puts.delete(threadId);
    }
  }

  /** Call `send` with the waiting results that follow a checkpoint. If it fails, they go alone. */
  withResults<Response extends { has_stored_tasks: boolean }>(
    graph: string,
    checkpointId: string | undefined,
    send: (results: TaskResult[]) => Promise<Response>,
  ): Promise<Response> {
    const taken: Offer[] = [];
    let length = 0;
    for (const offer of this.#offers.get(graph) ?? []) {
      if (offer.checkpointId !== checkpointId || offer.isStored) continue;
      length += lengthOf(offer.result);
      if (length > RESULTS_LENGTH_MAX || taken.length === RESULTS_MAX) break;
      taken.push(offer);
    }
    const response = send(taken.map(({ result }) => result));
    const isStored = response.then(
      ({ has_stored_tasks }) => has_stored_tasks,
      () => false,
    );
    for (const offer of taken) offer.isStored = isStored;
    return response;
  }
}

function lengthOf({ writes }: TaskResult): number {
  return writes.reduce((sum, { value }) => sum + (value.text ?? value.data ?? "").length, 0);
}

function add<T>(sets: Map<string, Set<T>>, key: string, item: T): void {
  sets.set(key, (sets.get(key) ?? new Set<T>()).add(item));
}

function remove<T>(sets: Map<string, Set<T>>, key: string, item: T): void {
  const set = sets.get(key);
  if (set?.delete(item) && set.size === 0) sets.delete(key);
}
