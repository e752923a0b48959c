/** The result of `watch`. */
import { type ReplayEvent, resultOf } from "./results.js";
import type { Schemas } from "./transport.js";

type Events = AsyncGenerator<ReplayEvent, void, undefined>;

/**
 * The commits of a watch, for `for await`.
 *
 * Awaiting it returns those commits, once it is certain to deliver every later one of any client.
 */
export interface Watch extends Events, PromiseLike<Events> {}

/** Return a watch of the stream that `opened` provides once its start is known. */
export function watchOf(opened: Promise<AsyncIterable<Schemas["Event"]>>): Watch {
  opened.catch(() => {}); // Whoever awaits or iterates the watch receives the error.
  const events = (async function* (): Events {
    for await (const event of await opened) yield resultOf(event);
  })();
  return {
    next: () => events.next(),
    return: (value) => events.return(value),
    throw: (error) => events.throw(error),
    [Symbol.asyncIterator]: () => events,
    [Symbol.asyncDispose]: async () => void (await events.return()),
    // biome-ignore lint/suspicious/noThenProperty: a watch is meant to be awaited.
    then: (onStarted, onFailed) => opened.then(() => events).then(onStarted, onFailed),
  };
}
