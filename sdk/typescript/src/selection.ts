/**
 * Checks the values that select data.
 *
 * JSON drops `undefined`, and `String` gives all objects the same text. Either would turn a missing
 * user id into a selection of every user's data.
 */
import { invalidRequest } from "./errors.js";
import { parse, type Replacer, stringify } from "./json.js";

/** Return the text of an id, which may be a string or a number. */
export function idOf(value: unknown, name: string): string {
  if (typeof value === "string" || Number.isFinite(value)) return String(value);
  throw invalidRequest(`${name} must be a string or a number, not ${kindOf(value)}`);
}

/** Return the text of a bigint, or of an id object such as MongoDB's, whose JSON is a string. */
export function textOfId(value: unknown): string | undefined {
  if (typeof value === "bigint") return String(value);
  const { toJSON } = (value ?? {}) as { toJSON?: unknown };
  const json: unknown = typeof toJSON === "function" ? toJSON.call(value) : undefined;
  return typeof json === "string" ? json : undefined;
}

/** Return an option that narrows a selection. It may be left out, but not be `undefined` or null. */
export function selector<Options extends object, Name extends keyof Options & string>(
  options: Options,
  name: Name,
): Options[Name] {
  if (!(name in options) || options[name] != null) return options[name];
  throw invalidRequest(`\`${name}\` is ${options[name]}; give it a value, or leave it out`);
}

/** Encode a filter, no part of which may be `undefined`. `replace` sees each of its objects. */
export function filterOf(filter: unknown, replace: Replacer = (part) => part): string {
  if (typeof filter !== "object" || filter === null || Array.isArray(filter)) {
    throw invalidRequest(`a filter must be an object, not ${kindOf(filter)}`);
  }
  return stringify(filter, (part, path) => {
    if (typeof part !== "object" || part === null) return part;
    const [name] = Object.entries(part).find(([, value]) => value === undefined) ?? [];
    if (name === undefined) return replace(part, path);
    const field = [...path, name].join(".").toWellFormed();
    throw invalidRequest(
      `the filter's \`${field}\` is undefined; give it a value, or leave it out`,
    );
  });
}

const RANGE_OPERATORS = ["$gt", "$gte", "$lt", "$lte"];

/** Encode the conditions of a query or a store. A `Date` as a bound is marked as a time. */
export function conditionsOf(filter: unknown): string {
  return filterOf(filter, (part, path) => (path.length === 1 ? withTimes(part as object) : part));
}

/** As a string, a `Date` would also be compared with text that is no time, such as "". */
function withTimes(clause: object): object {
  const times = Object.entries(clause)
    .filter(([name, bound]) => RANGE_OPERATORS.includes(name) && bound instanceof Date)
    .map(([name, bound]) => [name, { $date: bound }]);
  return times.length > 0 ? { ...clause, ...Object.fromEntries(times) } : clause;
}

/** Return the conditions of a search or a query as JSON data, if it has any. */
export function whereOf(options: { where?: object }): Record<string, unknown> | undefined {
  const where = selector(options, "where");
  return where === undefined ? undefined : (parse(conditionsOf(where)) as Record<string, unknown>);
}

/** Describe a wrong value for an error, without quoting any text. */
export function kindOf(value: unknown): string {
  if (value == null || typeof value === "number") return String(value);
  return Array.isArray(value) ? "a list" : `a value of the type ${typeof value}`;
}
