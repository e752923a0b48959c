/** Waits that an `AbortSignal` can end. */

/** Return the promise's result, or throw the signal's reason if that comes first. */
export function abortable<T>(promise: Promise<T>, signal?: AbortSignal): Promise<T> {
  if (!signal) return promise;
  return new Promise((resolve, reject) => {
    const abort = () => reject(signal.reason);
    if (signal.aborted) abort();
    signal.addEventListener("abort", abort);
    promise.then(resolve, reject).finally(() => signal.removeEventListener("abort", abort));
  });
}

/** Wait for a number of milliseconds. */
export function sleep(delayMs: number, signal?: AbortSignal): Promise<void> {
  let timer: ReturnType<typeof setTimeout>;
  const elapsed = new Promise<void>((resolve) => {
    timer = setTimeout(resolve, delayMs);
  });
  return abortable(elapsed, signal).finally(() => clearTimeout(timer));
}

// Taken now, so that an application's fake timers do not hold back its writes.
const defer = globalThis.setImmediate ?? globalThis.setTimeout;

/** Wait for the next turn of the event loop, and so for all promises that need no I/O. */
export function nextTurn(): Promise<void> {
  return new Promise((resolve) => defer(() => resolve()));
}

/** Return the pause after a number of failures: exponential from 25 to 500 ms, with jitter. */
export function backoffMs(failures: number): number {
  return Math.min(25 * 2 ** failures, 500) * (0.5 + Math.random() / 2);
}

/**
 * A signal that follows another signal and a timer, until `release`.
 *
 * On Node 20, `AbortSignal.any` leaks memory for every use of a long-lived signal.
 */
export class Cancellation {
  readonly #controller = new AbortController();
  readonly #source: AbortSignal | undefined;
  #timer: ReturnType<typeof setTimeout> | undefined;
  readonly #follow = () => this.abort(this.#source?.reason);

  constructor(source?: AbortSignal) {
    this.#source = source;
    if (source?.aborted) this.#follow();
    source?.addEventListener("abort", this.#follow);
  }

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  abort(reason?: unknown): void {
    this.#controller.abort(reason);
  }

  /** Abort after a delay, instead of at any time that was set before. The reason is an `Error`. */
  abortAfter(delayMs: number, message = `no response in ${Math.round(delayMs)} ms`): void {
    this.stopTimer();
    const expire = () => this.abort(new Error(message));
    // A longer delay would overflow, and fire at once.
    this.#timer = setTimeout(expire, Math.min(delayMs, 2 ** 31 - 1));
  }

  stopTimer(): void {
    clearTimeout(this.#timer);
  }

  release(): void {
    this.stopTimer();
    this.#source?.removeEventListener("abort", this.#follow);
  }
}
