/**
 * A stored chat, as turns.
 *
 * The chat holds the AI SDK's model messages, so any program can continue it. The handler adds a
 * field `ui` to each, which providers never see. Concurrent turns interleave in the chat, and
 * `ui.turn` tells them apart. Each request that starts or continues a turn takes it over: what an
 * earlier request stores after that is a stray, and not part of the conversation.
 */
import type { ModelMessage, ToolCallPart, ToolResultPart, UIMessage } from "ai";
import type { ChatPage } from "../chat.js";
import { UNKNOWN_OUTCOME } from "../tool-runs.js";

/** What the browser shows of a call, where the model's messages do not tell. */
export interface CallNote {
  dynamic?: boolean;
  output?: unknown;
  errorText?: string;
}

/** The field `ui` of a stored message. */
export interface Note {
  /** The id of the turn's answer in the browser, and the run id of its commits. */
  turn: string;
  /** In what a request itself stores: its id. */
  request?: string;
  /** Beside `request`: the chat's first request. A chat that reuses the id has another. */
  origin?: string;
  /** In what the model and its tools produce: the request for which they did. */
  reply?: string;
  /** A question's id and metadata in the browser. */
  id?: string;
  metadata?: unknown;
  /** Parts that are not for the model: a question's data, and an answer's sources. */
  parts?: UIMessage["parts"];
  calls?: Record<string, CallNote>;
  /** In an empty message: the turn has ended as intended, although with the results of tools. */
  ended?: boolean;
  /** In an empty message: the model failed in the middle of the turn's previous message. */
  failed?: boolean;
}

export type StoredMessage = ModelMessage & { ui?: Note };
export type Part = Exclude<ModelMessage["content"], string>[number];

/** A tool call, with all that later messages say about it. */
export interface Call extends CallNote {
  part: ToolCallPart;
  approval?: { id: string; approved?: boolean; reason?: string };
  result?: ToolResultPart["output"];
}

/** Return a message's content as parts. */
export function partsOf({ content }: ModelMessage): Part[] {
  return typeof content === "string" ? [{ type: "text", text: content }] : content;
}

/** Return the part that gives a call this result. */
export function resultOf({ part }: Call, output: ToolResultPart["output"]): ToolResultPart {
  return { type: "tool-result", toolCallId: part.toolCallId, toolName: part.toolName, output };
}

/** Whether a call waits for the browser: for its approval, or else for its output. */
export function isPending({ part, approval, result }: Call): boolean {
  return !result && (approval ? approval.approved === undefined : !part.providerExecuted);
}

/** Whether a call has a result, or needs none. */
export function isSettled({ part, approval, result }: Call): boolean {
  return Boolean(result) || (approval ? approval.approved === false : !!part.providerExecuted);
}

/** A question and all that answers it. A chat may begin with a turn that has no question. */
export class Turn {
  readonly keys: string[] = [];
  readonly messages: StoredMessage[] = [];
  readonly calls: Call[] = [];
  /** The request that may add to it. */
  request: string | undefined;

  constructor(
    readonly id: string,
    readonly question?: { id: string; message: StoredMessage },
  ) {}

  /** Whether tools have finished, and the model has yet to answer them. */
  get isCutShort(): boolean {
    const last = this.messages.findLast(
      ({ ui, content }) => ui?.ended || ui?.request || content.length,
    );
    const isOpen = last?.role === "tool" && !last.ui?.ended;
    return isOpen && this.calls.length > 0 && this.calls.every(isSettled);
  }

  /** Return the turn without the message that its model failed to complete, if it ends in one. */
  beforeFailure(): Turn {
    if (!this.messages.at(-1)?.ui?.failed) return this;
    const turn = new Turn(this.id, this.question);
    turn.keys.push(...this.keys.slice(0, -2));
    for (const message of this.messages.slice(0, -2)) turn.add(message);
    return turn;
  }

  add(message: StoredMessage): void {
    this.messages.push(message);
    this.request = message.ui?.request ?? this.request;
    // Some providers reuse ids, so the nearest call counts.
    const callOf = (id: string) => this.calls.findLast(({ part }) => part.toolCallId === id);
    for (const part of partsOf(message)) {
      if (part.type === "tool-call") this.calls.push({ part });
      const call = "toolCallId" in part ? callOf(part.toolCallId) : undefined;
      if (call && part.type === "tool-result") call.result = part.output;
      if (call && part.type === "tool-approval-request") call.approval = { id: part.approvalId };
      if (part.type === "tool-approval-response") {
        const { approvalId: id, approved, reason } = part;
        const asked = this.calls.findLast(({ approval }) => approval?.id === id);
        if (asked) asked.approval = { id, approved, reason };
      }
    }
    for (const [id, note] of Object.entries(message.ui?.calls ?? {})) {
      Object.assign(callOf(id) ?? {}, note);
    }
  }

  /** Return its messages for the model. */
  prompt(): ModelMessage[] {
    const messages = this.messages.filter(({ content }) => content.length > 0);
    return messages.map(({ ui: _, ...message }) => message as ModelMessage);
  }

  /** Like `prompt`, for an earlier turn. Providers reject a call without a result there. */
  closedPrompt(): ModelMessage[] {
    const content = this.calls
      .filter(({ part, result }) => !result && !part.providerExecuted)
      .map((call) => {
        const denial = { type: "execution-denied", reason: call.approval?.reason } as const;
        return resultOf(call, call.approval?.approved === false ? denial : UNKNOWN_OUTCOME);
      });
    return content.length > 0 ? [...this.prompt(), { role: "tool", content }] : this.prompt();
  }
}

/** The turns of a chat, in the order of their questions. */
export class Transcript {
  readonly turns: Turn[] = [];
  /** The keys of messages whose turn was replaced or taken over before they were stored. */
  readonly strays: string[] = [];
  readonly lastKey: string;
  readonly origin: string | undefined;
  readonly #byId = new Map<string, Turn>();
  readonly #byQuestion = new Map<string, Turn>();

  constructor({ messages, keys, lastKey }: ChatPage<StoredMessage>) {
    this.lastKey = lastKey;
    this.origin = messages.find(({ ui }) => ui?.origin)?.ui?.origin;
    messages.forEach((message, index) => {
      const key = keys[index] as string;
      const turn = this.#turnFor(message, key);
      turn?.add(message);
      (turn?.keys ?? this.strays).push(key);
    });
  }

  /** Return the turn of a message in the browser. Its role is part of its identity. */
  turnOf({ id, role }: { id: string; role: string }): Turn | undefined {
    return (role === "user" ? this.#byQuestion : this.#byId).get(id);
  }

  /** Messages that another program stored have no `ui`. They get ids from their keys. */
  #turnFor(message: StoredMessage, key: string): Turn | undefined {
    const { ui } = message;
    if (message.role === "user" && !ui?.reply) {
      return this.#begin(new Turn(ui?.turn ?? `answer-${key}`, { id: ui?.id ?? key, message }));
    }
    if (!ui) return this.turns.at(-1) ?? this.#begin(new Turn(`answer-${key}`));
    const turn = this.#byId.get(ui.turn);
    return ui.reply && ui.reply !== turn?.request ? undefined : turn;
  }

  #begin(turn: Turn): Turn {
    this.turns.push(turn);
    this.#byId.set(turn.id, turn);
    if (turn.question) this.#byQuestion.set(turn.question.id, turn);
    return turn;
  }
}
