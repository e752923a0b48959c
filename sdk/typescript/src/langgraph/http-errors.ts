/**
 * Gives what to store for an error, without what HTTP libraries say about a request.
 *
 * Their messages quote paths, queries, headers and bodies, any of which can be a credential, and a
 * stored error stays in history. LangGraph.js gives a saver only an error's name and message, so
 * these must tell its origin.
 */

/** Only HTTP clients use these names, so a summary replaces the whole message. */
const HTTP_ERROR_NAME = /^(Fetch|HTTP|Axios|Gaxios)Error$/;
/** `fetch` throws a `TypeError`, but so does any bug, whose message must stay. */
const SHARED_ERROR_NAME = /^(Type|Request|Timeout|Network)Error$/;
const REDACTED = "<redacted>";

/** The words before a URL in the messages of `fetch`, node-fetch, got and ky. */
const BEFORE_URL = [
  "Failed to parse URL from ",
  "a URL that includes credentials: ",
  "request to (?=\\S+ failed, reason)",
  "invalid json response body at ",
  "Request (?:failed with|timed out)[^:\\n]{0,80}: [A-Z]{3,7} ",
].join("|");
const QUOTED_URL = new RegExp(`(${BEFORE_URL})(\\S+)`, "g");
/** In a library's own message the URL is last, and may have been rejected for its spaces. */
const FINAL_URL = new RegExp(`(${BEFORE_URL})(.+)`, "s");
const QUOTED_HEADER = /(Headers\.\w+: ).*?( is an invalid header (?:name|value)|$)/gs;
const NODE_FETCH_HEADER = /^.*( is not a legal HTTP header (?:name|value))/s;
const URL_IN_TEXT = /:\/\/|^[^/?]*\/[^?]*\?./;
const USER_AND_PASSWORD = /(?<=:\/\/)[^\s/?"]+(?=@)/g;
/**
 * A password may have a `/` or a `?`, which would otherwise end the host. But a web address often
 * has an `@` in its path, so there a number is a port.
 */
const USER_AND_UNESCAPED_PASSWORD = new RegExp(
  [
    /(?<=(?:http|ws)s?:\/\/)[^\s/?:"[]*:(?!\d+[/?])(?:(?!:\/\/)[^\s"@])+(?=@)/.source,
    /(?<=:\/\/)(?<!(?:http|ws)s?:\/\/)[^\s/?:"[]*:(?:(?!:\/\/)[^\s"])+(?=@)/.source,
  ].join("|"),
  "g",
);
/** A query may have been rejected for its spaces. The last case skips a path, to stay linear. */
const QUERY =
  /(:\/\/[^\s"?]*\?|\/[^\s"?]*\?(?=[\w%.[\]-]+=))([^\s"]+(?:(?: [^\s"&]+){1,20}&[\w%.-]+=[^\s"]*)*)|\/[^\s"?]*/g;
const CLOSING_PUNCTUATION = /['),.>:;\]]{0,8}$/;

const ORIGIN =
  /\b((?:http|ws)s?:\/\/)(?:[^\s/?"]*@)?((?:[\w.-]+|\[[\da-f:.]+\])(?::\d+)?)(?![\w:@.-])/i;
const METHOD = /\b(?:GET|HEAD|POST|PUT|PATCH|DELETE|OPTIONS)(?= https?:)/;
const STATUS = /\b(?:status|response)(?: code)? ([1-5]\d\d)\b/i;

/** Return what to store for a task's error, which LangGraph gives as `{ name, message }`. */
export function storableError(error: unknown): unknown {
  const { name, message } = (error ?? {}) as Record<string, unknown>;
  if (typeof message !== "string") return error;
  const safe = withoutQueries(safeMessage(String(name), message));
  return safe === message ? error : { ...(error as object), name, message: safe };
}

function safeMessage(name: string, message: string): string {
  if (HTTP_ERROR_NAME.test(name)) return summaryOf(message);
  const withoutHeaders = message.replace(QUOTED_HEADER, `$1${REDACTED}$2`);
  if (!SHARED_ERROR_NAME.test(name)) return withoutHeaders.replace(QUOTED_URL, withOriginOnly);
  return withoutHeaders
    .replace(NODE_FETCH_HEADER, `${REDACTED}$1`)
    .replace(FINAL_URL, withOriginOnly)
    .replace(/[^\s"]+/g, (word) => (URL_IN_TEXT.test(word) ? originOf(word) || REDACTED : word));
}

/** Redact the user, password and query of every URL: nothing tells which of them is a key. */
function withoutQueries(message: string): string {
  const spans = [USER_AND_PASSWORD, USER_AND_UNESCAPED_PASSWORD]
    .flatMap((pattern) => [...message.matchAll(pattern)])
    .map((user): Span => [user.index, user.index + user[0].length]);
  // A `?` before an `@` is part of a password or starts a query, so both readings are cut.
  const masked = message.replace(USER_AND_PASSWORD, (user) => "*".repeat(user.length));
  for (const match of masked.matchAll(QUERY)) {
    const [, address = "", query = ""] = match;
    const start = match.index + address.length;
    const { length } = query.replace(CLOSING_PUNCTUATION, "");
    if (length > 0) spans.push([start, start + length]);
  }
  return redact(message, spans);
}

type Span = [start: number, end: number];

/** Replace parts of a text. Those that overlap become one. */
function redact(text: string, spans: Span[]): string {
  let [result, position] = ["", 0];
  for (const [start, end] of spans.sort(([left], [right]) => left - right)) {
    if (start >= position) result += text.slice(position, start) + REDACTED;
    position = Math.max(position, end);
  }
  return result + text.slice(position);
}

/** Return as much as the message has of a text such as `POST https://bank.example, status 503`. */
function summaryOf(message: string): string {
  const request = `${METHOD.exec(message)?.[0] ?? ""} ${originOf(message)}`.trim();
  const status = STATUS.exec(message)?.[1];
  return [request, status && `status ${status}`].filter(Boolean).join(", ");
}

function withOriginOnly(_quote: string, before: string, url: string): string {
  return before + (originOf(url) || REDACTED);
}

/** Return the scheme and host of the first URL, unless they are part of another's path or query. */
function originOf(text: string): string {
  const match = ORIGIN.exec(text);
  const isFirst = match !== null && !/[/?]/.test(text.slice(0, match.index));
  return isFirst ? `${match[1]}${match[2]}` : "";
}
