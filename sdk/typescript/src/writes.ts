/** The buffered writes of a transaction or a chat step. */
import { invalidRequest } from "./errors.js";
import {
  decodeValue,
  encodeValue,
  type KeyRange,
  type SearchHit,
  type SearchRange,
  type StateRecord,
  type ValueOptions,
} from "./records.js";
import type { Schemas } from "./transport.js";

/** The gateway's default and maximum for the hits of one search. */
const [SEARCH_LIMIT, SEARCH_LIMIT_MAX] = [10, 1000];

export type Operation = Schemas["Put"] | Schemas["Delete"] | Schemas["Increment"];

export function putOf(
  agentId: string,
  key: string,
  value: unknown,
  { ttlSeconds }: ValueOptions,
): Operation {
  return { op: "put", agent_id: agentId, key, ...encodeValue(value), ttl: ttlSeconds };
}

export function deleteOf(agentId: string, key: string): Operation {
  return { op: "delete", agent_id: agentId, key };
}

export function incrementOf(
  agentId: string,
  key: string,
  amount: number,
  { ttlSeconds }: ValueOptions,
): Operation {
  if (!Number.isSafeInteger(amount)) {
    throw invalidRequest(`an increment must be a safe integer, not ${amount}`);
  }
  return { op: "increment", agent_id: agentId, key, amount, ttl: ttlSeconds };
}

/** Return a text that identifies a key of an agent in a `Map`. */
export function addressOf(agentId: string, key: string): string {
  return JSON.stringify([agentId, key]);
}

/** For each key, its last put or delete, and the increments after that. */
export class WriteBuffer {
  readonly #operations = new Map<string, Operation[]>();

  get operations(): Operation[] {
    return [...this.#operations.values()].flat();
  }

  add(operation: Operation): void {
    const address = addressOf(operation.agent_id, operation.key);
    const earlier = operation.op === "increment" ? (this.#operations.get(address) ?? []) : [];
    this.#operations.set(address, [...earlier, operation]);
  }

  has(agentId: string, key: string): boolean {
    return this.#operations.has(addressOf(agentId, key));
  }

  /** Return a key as it will be after the commit, or undefined if it is not written. */
  record<T>(agentId: string, key: string): StateRecord<T> | undefined {
    const operation = this.#operations.get(addressOf(agentId, key))?.at(-1);
    return operation && uncommitted(operation);
  }

  /** Return the written and deleted keys in a range. */
  within<T>(agentId: string, range: KeyRange): StateRecord<T>[] {
    const { prefix = "", after } = range;
    return this.operations
      .filter(({ agent_id, key }) => agent_id === agentId && key.startsWith(prefix))
      .filter(({ key }) => !after || compareKeys(key, after, range) > 0)
      .map(uncommitted<T>);
  }

  /** Return the page of stored hits that a search must fetch, given that deletes may hide some. */
  storedPage(agentId: string, range: SearchRange = {}): SearchRange {
    const { prefix = "", limit = SEARCH_LIMIT, offset = 0 } = range;
    const deletes = this.operations.filter(
      ({ op, agent_id, key }) => op === "delete" && agent_id === agentId && key.startsWith(prefix),
    );
    const needed = offset + limit + deletes.length;
    const canRefill = deletes.length > 0 && limit > 0 && offset >= 0 && needed <= SEARCH_LIMIT_MAX;
    return canRefill ? { ...range, offset: 0, limit: needed } : range;
  }

  /** Return a search's page from the `stored` one: without deleted hits, and with new values. */
  hits<T>(agentId: string, found: SearchHit<T>[], stored: SearchRange, range: SearchRange = {}) {
    const current = found.flatMap((hit) => {
      const operations = this.#operations.get(addressOf(agentId, hit.key)) ?? [];
      const own = { ...operations.reduce(applied<T>, hit), score: hit.score };
      if (range.where && own.exists && operations.length > 0) {
        throw invalidRequest(
          `key ${JSON.stringify(hit.key)} has an uncommitted value, which \`where\` cannot test;` +
            " search before you write it, or filter the hits yourself",
        );
      }
      return own.exists ? [own as SearchHit<T>] : [];
    });
    const start = (range.offset ?? 0) - (stored.offset ?? 0);
    return current.slice(start, start + (range.limit ?? SEARCH_LIMIT));
  }
}

/** Return a record after an operation. A sum keeps the receipt of the value that it adds to. */
function applied<T>(record: StateRecord<T>, operation: Operation): StateRecord<T> {
  if (operation.op !== "increment") return uncommitted(operation);
  const count = record.exists ? record.value : 0;
  if (typeof count !== "number") return record; // The commit fails.
  return { ...record, exists: true, value: (count + (operation.amount ?? 1)) as T };
}

function uncommitted<T>(operation: Operation): StateRecord<T> {
  if (operation.op === "increment") {
    const name = `key ${JSON.stringify(operation.key)}`;
    throw invalidRequest(`${name} was incremented, so its value is only known after the commit`);
  }
  return {
    key: operation.key,
    exists: operation.op === "put",
    value: operation.op === "put" ? structuredClone(decodeValue(operation)) : undefined,
    version: 0,
    commitTs: 0,
    committedAt: undefined,
    servedAt: 0,
    erased: false,
    trimmed: false,
    receipt: undefined,
  } as StateRecord<T>;
}

/** Order keys as the node does, by code point. JavaScript's `<` compares UTF-16 code units. */
export function compareKeys(left: string, right: string, { reverse }: KeyRange): number {
  let index = 0;
  while (index < left.length && left[index] === right[index]) index++;
  const difference = (left.codePointAt(index) ?? -1) - (right.codePointAt(index) ?? -1);
  return reverse ? -difference : difference;
}
