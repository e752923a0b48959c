/**
 * What a browser sends, none of which is trusted.
 *
 * Only two things in it are ever stored: user messages, and answers to calls that are stored and
 * pending. Both are rebuilt here from the fields that a user may choose.
 */
import { asSchema, type ToolContent, type ToolResultPart, type ToolSet, type UIMessage } from "ai";
import { type Call, type CallNote, resultOf, type StoredMessage } from "./transcript.js";

type Fields = Record<string, unknown>;

/** A request that is answered with this status, and stores nothing. */
export class Refusal extends Error {
  constructor(
    readonly status: number,
    message: string,
  ) {
    super(message);
  }
}

export interface BrowserMessage {
  id: string;
  role: string;
  metadata?: unknown;
  parts: Fields[];
}

export interface Submission {
  chatId: string;
  /** Not empty. */
  messages: BrowserMessage[];
  /** Whether the browser sent all that it shows, instead of only the last `message`. */
  isComplete: boolean;
  isRegeneration: boolean;
  messageId: unknown;
  /** The ids of the page's messages before an edit or `regenerate` dropped some, if it sent them. */
  shownIds: Set<string> | undefined;
  body: Fields;
}

/** The stored form of the browser's answer to a call. */
export interface Answer {
  content: ToolContent;
  note?: CallNote;
}

export async function submissionIn(request: Request): Promise<Submission> {
  // Another site can make a browser post the other types, with the user's cookies.
  if (!/^application\/json\s*(;|$)/i.test(request.headers.get("content-type") ?? "")) {
    throw new Refusal(415, "The request's Content-Type must be application/json.");
  }
  const body: unknown = await request.json().catch(() => undefined);
  if (!isObject(body) || !isName(body.id)) throw new Refusal(400, "The request has no chat id.");
  const messages = body.messages ?? [body.message];
  if (!Array.isArray(messages) || messages.length === 0 || !messages.every(isMessage)) {
    throw new Refusal(400, "The request needs messages, each with an id, a role and parts.");
  }
  const { shownIds } = body;
  if (shownIds !== undefined && !(Array.isArray(shownIds) && shownIds.every(isName))) {
    throw new Refusal(400, "The request's shownIds must be a list of message ids.");
  }
  return {
    chatId: body.id,
    messages,
    isComplete: messages === body.messages,
    isRegeneration: body.trigger === "regenerate-message",
    messageId: body.messageId,
    shownIds: shownIds && new Set(shownIds),
    body,
  };
}

/** Return a user's message as it is stored, as the question of a turn. */
export function questionIn({ id, metadata, parts }: BrowserMessage, turn: string): StoredMessage {
  const isData = (part: Fields) => String(part.type).startsWith("data-");
  const content = parts.filter((part) => !isData(part)).map(userPartOf);
  if (content.length === 0) throw new Refusal(400, "A message needs text or a file.");
  const data = parts.filter(isData) as UIMessage["parts"];
  return { role: "user", content, ui: { turn, id, metadata, parts: data[0] && data } };
}

function userPartOf({ type, text, url, mediaType, filename }: Fields) {
  if (type === "text" && typeof text === "string") return { type, text } as const;
  if (type === "file" && isName(mediaType) && isName(url) && isFileUrl(url)) {
    return { type, mediaType, data: url, filename: textIn(filename) } as const;
  }
  throw new Refusal(400, "A user's message may have only text, data, and files with a URL.");
}

/** Return the part with which a message shows a call. */
export function partFor(call: Call, message: BrowserMessage | undefined): Fields | undefined {
  return message?.parts.findLast(({ toolCallId }) => toolCallId === call.part.toolCallId);
}

/** Return the answer to a pending call, if the browser has given all of it. */
export async function answerTo(
  call: Call,
  part: Fields | undefined,
  tools: ToolSet,
): Promise<Answer | undefined> {
  if (!part) return undefined;
  const content: ToolContent = [];
  const { toolName, providerExecuted } = call.part;
  const tool = Object.hasOwn(tools, toolName) ? tools[toolName] : undefined;
  const runsInBrowser = tool && !tool.execute && !providerExecuted;
  if (call.approval) {
    const { id, approved, reason } = isObject(part.approval) ? part.approval : ({} as Fields);
    if (id !== call.approval.id || typeof approved !== "boolean") return undefined;
    content.push(responseTo(call, approved, textIn(reason)));
    if (!approved || !runsInBrowser) return { content };
  }
  if (!runsInBrowser) return undefined;
  if (part.state === "output-error") {
    const errorText = textIn(part.errorText) ?? "";
    const result = resultOf(call, { type: "error-text", value: errorText });
    return { content: [...content, result], note: { errorText } };
  }
  if (part.state !== "output-available") return undefined;
  const output = part.output ?? null;
  const checked = tool.outputSchema && (await asSchema(tool.outputSchema).validate?.(part.output));
  if (checked && !checked.success) {
    throw new Refusal(400, `The output of ${toolName} does not match its outputSchema.`);
  }
  const { toolCallId, input } = call.part;
  const modelOutput =
    (await tool.toModelOutput?.({ toolCallId, input, output })) ??
    ({ type: typeof output === "string" ? "text" : "json", value: output } as Output);
  const note = tool.toModelOutput && { output };
  return { content: [...content, resultOf(call, modelOutput)], note };
}

type Output = ToolResultPart["output"];

/** Return what ends a pending call whose user has written on instead. */
export function dismissalOf(call: Call): Answer {
  const reason = "The user wrote another message instead, so the tool did not run.";
  if (!call.approval) {
    const errorText = "The user wrote another message before the tool had a result.";
    return {
      content: [resultOf(call, { type: "error-text", value: errorText })],
      note: { errorText },
    };
  }
  const denial = resultOf(call, { type: "execution-denied", reason });
  return {
    content: [responseTo(call, false, reason), ...(call.part.providerExecuted ? [] : [denial])],
  };
}

function responseTo({ part, approval }: Call, approved: boolean, reason: string | undefined) {
  const { providerExecuted } = part;
  const approvalId = approval?.id as string;
  return {
    type: "tool-approval-response",
    approvalId,
    approved,
    reason,
    providerExecuted,
  } as const;
}

function isMessage(value: unknown): value is BrowserMessage {
  if (!isObject(value) || !isName(value.id) || !isName(value.role)) return false;
  const isPart = (part: unknown) => isObject(part) && isName(part.type) && !isObject(part.state);
  return Array.isArray(value.parts) && value.parts.every(isPart);
}

function isObject(value: unknown): value is Fields {
  return typeof value === "object" && value !== null;
}

function isName(value: unknown): value is string {
  return typeof value === "string" && value !== "";
}

function isFileUrl(url: string): boolean {
  return /^(data|https?):/i.test(url) && URL.canParse(url);
}

function textIn(value: unknown): string | undefined {
  return typeof value === "string" ? value : undefined;
}
