/** Queries: the records of many agents, by their fields. */
import { checkedLimit, Listing, PAGE_SIZE } from "./listing.js";
import { checkOptions, type Names } from "./option-names.js";
import { type Entry, pointOf, recordOf, type Value } from "./records.js";
import { idOf, selector, whereOf } from "./selection.js";
import { CALL_NAMES, type CallOptions, type Transport } from "./transport.js";

/** Which records of the agents are wanted. */
export interface CountOptions extends CallOptions {
  /** Only this key of each agent. */
  key?: string;
  keyPrefix?: string;
  /**
   * For each field, its value, or an object of the operators `$eq`, `$ne`, `$gt`, `$gte`, `$lt`,
   * `$lte`, `$in`, `$nin`, `$exists` and `$contains`. A field may be a dotted path. JSON that is no
   * object has the one field `value`.
   *
   * A range compares two numbers or two times by value, also if a string spells them, and else two
   * strings as text. It matches nothing else, so a `Date` as a bound matches only times and dates.
   */
  where?: Record<string, unknown>;
  /** A commit number or a time. Defaults to the latest state. */
  at?: number | Date | undefined;
}

/** Which records are wanted, and in which order. */
export interface QueryOptions extends CountOptions {
  /**
   * The field to sort by, or up to 8. Records without a field are last. The default is by agent and
   * key.
   */
  orderBy?: string | readonly string[] | undefined;
  /** For all fields, or one for each. */
  descending?: boolean | readonly boolean[] | undefined;
  /** Defaults to all records. */
  limit?: number | undefined;
  /** Continue after the record with this `cursor`, in its snapshot, which `at` must not contradict. */
  cursor?: string | undefined;
}

/** A record that a query found. */
export type FoundRecord<T = Value> = Entry<T> & { agentId: string; cursor: string };

/** The records of a query. */
export class QueryListing<T> extends Listing<FoundRecord<T>> {
  /** The commit that was read, once a page has arrived, even an empty one. */
  servedAt: number | undefined;
}

/** A count, and the commit that it has read. To list the same records, pass `servedAt` as `at`. */
export interface Total {
  count: number;
  servedAt: number;
}

const COUNT_NAMES: Names<CountOptions> = {
  ...CALL_NAMES,
  key: true,
  keyPrefix: true,
  where: true,
  at: true,
};
const QUERY_NAMES: Names<QueryOptions> = {
  ...COUNT_NAMES,
  orderBy: true,
  descending: true,
  limit: true,
  cursor: true,
};

export function query<T>(
  transport: Transport,
  agentPrefix: string,
  options: QueryOptions,
): QueryListing<T> {
  const listing = new QueryListing<T>(async function* () {
    checkOptions("query", options, QUERY_NAMES);
    const order_by = options.orderBy as string | string[] | undefined;
    const descending = options.descending as boolean | boolean[] | undefined;
    const wanted = { ...wantedOf(agentPrefix, options), order_by, descending };
    let { cursor } = options;
    for (let remaining = checkedLimit(options.limit); remaining > 0; ) {
      const request = { ...wanted, cursor, limit: Math.min(remaining, PAGE_SIZE) };
      const { records, next, served_at } = await transport.call("state/query", request, options);
      listing.servedAt = served_at;
      yield records.map(
        (found) =>
          ({
            ...recordOf<T>(found.record),
            agentId: found.agent_id,
            cursor: found.cursor,
          }) as FoundRecord<T>,
      );
      if (next === null) return;
      cursor = next;
      remaining -= records.length;
    }
  });
  return listing;
}

export async function count(
  transport: Transport,
  agentPrefix: string,
  options: CountOptions & { withServedAt?: boolean },
): Promise<number | Total> {
  checkOptions("count", options, { ...COUNT_NAMES, withServedAt: true });
  const answer = await transport.call("state/count", wantedOf(agentPrefix, options), options);
  return options.withServedAt ? { count: answer.count, servedAt: answer.served_at } : answer.count;
}

function wantedOf(agentPrefix: string, options: CountOptions) {
  return {
    agent_prefix: idOf(agentPrefix, "agentPrefix"),
    key: selector(options, "key"),
    key_prefix: selector(options, "keyPrefix"),
    where: whereOf(options) ?? {},
    at: pointOf(options.at),
  };
}
