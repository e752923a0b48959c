/**
 * Refuses options that a call does not know.
 *
 * Plain JavaScript and runners such as `tsx` check no types. An ignored `dry_run` would erase, and
 * an ignored `if_version` would overwrite.
 */
import { invalidRequest } from "./errors.js";
import { kindOf } from "./selection.js";

/** Every name of a type of options. The compiler reports one that is missing. */
export type Names<Options> = Record<keyof Options, true>;

/** The options of a method that has none. */
export type NoOptions = Record<string, never>;

/** Throw an `InvalidRequestError` unless `options` is an object that has only these names. */
export function checkOptions<Options>(
  method: string,
  options: Options,
  names: NoInfer<Names<Options>> | NoOptions,
): void {
  if (typeof options !== "object" || options === null || Array.isArray(options)) {
    const problem = `the options of ${method} must be an object, not ${kindOf(options)}`;
    throw invalidRequest(`${problem}. Nothing was written`);
  }
  const unknown = Object.keys(options).find((name) => !Object.hasOwn(names, name));
  if (unknown === undefined) return;
  const advice = adviceFor(unknown, Object.keys(names));
  throw invalidRequest(`${method} has no option \`${unknown}\`; ${advice}. Nothing was written`);
}

function adviceFor(unknown: string, known: string[]): string {
  const letters = (name: string) => name.replace(/[_-]/g, "").toLowerCase();
  // Python's `ttl` and `timeout` lack the unit that ends our names.
  const meant = known.find((name) => letters(name).startsWith(letters(unknown)));
  if (meant) return `the closest is \`${meant}\``;
  return known.length > 0 ? `it takes ${known.join(", ")}` : "it takes none";
}
