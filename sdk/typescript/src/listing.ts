/** Results that arrive in pages. */
import { invalidRequest } from "./errors.js";
import { type KeyRange, pointOf, type ReadOptions } from "./records.js";
import { selector } from "./selection.js";
import type { ResponseOf, Transport } from "./transport.js";

/** Use `for await` to fetch one page at a time, or `toArray` for everything. */
export class Listing<T> implements AsyncIterable<T> {
  readonly #pages: () => AsyncIterable<T[]>;

  constructor(pages: () => AsyncIterable<T[]>) {
    this.#pages = pages;
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<T, void, undefined> {
    for await (const page of this.#pages()) yield* page;
  }

  /** Fetch all pages. */
  async toArray(): Promise<T[]> {
    const items: T[] = [];
    for await (const page of this.#pages()) items.push(...page);
    return items;
  }
}

export const PAGE_SIZE = 1000;

export function checkedLimit(limit = Number.POSITIVE_INFINITY): number {
  if (limit >= 0 && Math.floor(limit) === limit) return limit;
  throw invalidRequest(`limit must be an integer of at least 0, not ${limit}`);
}

/** Yield the pages of a range of keys, all from the snapshot of the first. */
export async function* rangePages<Name extends "state/scan" | "state/keys">(
  transport: Transport,
  name: Name,
  agentId: string,
  options: KeyRange & ReadOptions,
): AsyncGenerator<ResponseOf<Name>> {
  const { reverse } = options;
  const prefix = selector(options, "prefix");
  let { after } = options;
  let at = pointOf(options.at);
  for (let remaining = checkedLimit(options.limit); remaining > 0; ) {
    const limit = Math.min(remaining, PAGE_SIZE);
    const request = { agent_id: agentId, prefix, reverse, after, at, limit };
    const page = await transport.call<"state/scan" | "state/keys">(name, request, options);
    remaining -= "keys" in page ? page.keys.length : page.records.length;
    yield page as ResponseOf<Name>;
    if (page.next === null) return;
    [after, at] = [page.next, page.served_at];
  }
}
