/** The metadata and tags by which a thread is found. */
import type { RunnableConfig } from "@langchain/core/runnables";
import { textOfId } from "../selection.js";

const APPLICATION_ID = /^(?!__|thread_id$|checkpoint_id$).+(_id|Id|ID)$/;
/** Without these, `forget` would take the users 7 of two tenants for one person. */
const TENANT = /^(tenant|org|organization|company|workspace)$/;

/**
 * Return what the thread can be found by: the scalar metadata and the tags of its run.
 *
 * Of `configurable` it takes only ids, such as `user_id`, and tenants. The rest may be credentials,
 * which LangGraph.js never stores.
 */
export function labelsOf({ configurable = {}, metadata = {}, tags = [] }: RunnableConfig) {
  const isId = (name: string) => APPLICATION_ID.test(name) || TENANT.test(name);
  const ids = Object.entries(configurable).filter(([name]) => isId(name));
  const scalars = [...ids, ...Object.entries(metadata)].flatMap(([name, given]) => {
    const value = withIdAsText(name, given);
    const label = typeof value === "string" ? value.toWellFormed() : value;
    if (name === "ls_integration") return []; // LangGraph adds it to every run.
    const isScalar = /^(string|boolean)$/.test(typeof label) || Number.isFinite(label);
    return isScalar ? [[name.toWellFormed(), label as string | number | boolean] as const] : [];
  });
  const run_tags = tags.map((tag) => String(tag).toWellFormed());
  return { run_metadata: Object.fromEntries(scalars), run_tags };
}

/** Return a filter of `list` with its bigints and id objects as `labelsOf` stores them. */
export function withIdsAsText(filter: unknown): unknown {
  if (typeof filter !== "object" || filter === null || Array.isArray(filter)) return filter;
  const entries = Object.entries(filter).map(([name, value]) => [name, withIdAsText(name, value)]);
  return Object.fromEntries(entries);
}

/** Return the text of a bigint or an id object. Any other value is returned as it is. */
function withIdAsText(name: string, value: unknown): unknown {
  if (typeof value !== "object" || value === null) return textOfId(value) ?? value;
  // Under another name, an object may be a URL with a password.
  if (!APPLICATION_ID.test(name) || Array.isArray(value) || ArrayBuffer.isView(value)) return value;
  const text = textOfId(value) ?? value.toString?.();
  return text === Object.prototype.toString.call(value) ? value : text;
}
