/**
 * Cuts the credentials out of the URLs that HTTP libraries quote in their errors.
 *
 * The application never chose to put these into a message, and a stored error stays in history.
 * LangGraph.js gives a saver only an error's name and message, so the name must tell its origin.
 */

/** `fetch` throws a `TypeError`. The others are usual in libraries such as node-fetch and got. */
const HTTP_ERROR_NAME = /^(Type|Fetch|HTTP|Request|Timeout|Network|Axios|Gaxios)Error$/;
const REDACTED = "<redacted>";
/** The user goes too, because many services take a token in its place. */
const USER_AND_PASSWORD = /(?<=:\/\/)[^/?]+(?=@)/;

/** Return what to store for a task's error, which LangGraph gives as `{ name, message }`. */
export function withoutUrlSecrets(error: unknown): unknown {
  const { name, message } = (error ?? {}) as Record<string, unknown>;
  if (typeof message !== "string" || !HTTP_ERROR_NAME.test(String(name))) return error;
  const redacted = message.replace(/[^\s"]+/g, redactWord);
  return redacted === message ? error : { ...(error as object), name, message: redacted };
}

function redactWord(word: string): string {
  const [address = "", query] = word.split("?", 2);
  if (!address.includes("/")) return word;
  return query
    ? `${address.replace(USER_AND_PASSWORD, REDACTED)}?${REDACTED}`
    : word.replace(USER_AND_PASSWORD, REDACTED);
}
