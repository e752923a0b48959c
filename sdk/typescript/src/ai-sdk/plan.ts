/**
 * Decides what a request changes in a chat, and what the model then sees.
 *
 * The browser's messages only select: the prompt consists of the stored turns that it shows. If it
 * shows something that the chat does not have, the two have diverged, and it must reload.
 */
import type { ModelMessage, ToolSet } from "ai";
import {
  type Answer,
  answerTo,
  type BrowserMessage,
  dismissalOf,
  partFor,
  questionIn,
  Refusal,
  type Submission,
} from "./browser.js";
import {
  type Call,
  isPending,
  isSettled,
  type StoredMessage,
  type Transcript,
  Turn,
} from "./transcript.js";
import { questionOf, uiMessagesOf } from "./ui-messages.js";

const RELOAD = "Nothing was stored; reload the chat.";

/** One request's change to a chat. */
export class Plan {
  /** The turn that the model works on. It is new, unless the request continues one. */
  readonly turn: Turn;
  /** The keys of the messages to remove. */
  readonly replaces: string[];
  /** Whether the browser has dropped the stored part of the answer. */
  readonly needsReplay: boolean;
  readonly #submission: Submission;
  readonly #questions: BrowserMessage[];
  /** The turns before it that the browser shows. */
  readonly #earlier: Turn[];

  /** @throws Refusal if the request does not fit the chat. */
  constructor(transcript: Transcript, submission: Submission) {
    const { turns } = transcript;
    const last = submission.messages.at(-1) as BrowserMessage;
    const stored = transcript.turnOf(last);
    if (last.role !== "user" && (last.role !== "assistant" || !stored)) {
      throw new Refusal(400, `The last message is not the user's, or a stored answer. ${RELOAD}`);
    }
    const isRepeat = last.role === "user" && stored && isStoredAs(last, stored);
    if (isRepeat && !submission.isRegeneration && submission.messageId !== last.id) {
      throw new Refusal(409, `The chat already has this message. ${RELOAD}`);
    }
    const isLast = stored === turns.at(-1);
    // `regenerate` is also how a browser retries. Finished tools must not run again then.
    const retried = isRepeat && isLast ? stored.beforeFailure() : undefined;
    this.needsReplay = retried?.isCutShort ?? false;
    const continued = last.role === "assistant" || this.needsReplay ? stored : undefined;
    this.#submission = submission;
    this.#questions = continued ? [] : newQuestions(transcript, submission.messages);
    this.turn = (this.needsReplay ? retried : continued) ?? new Turn(crypto.randomUUID());

    const changed = new Set([continued, ...this.#questions.map((each) => transcript.turnOf(each))]);
    const index = turns.findIndex((turn) => changed.has(turn));
    const [before, rest] = index < 0 ? [turns, []] : [turns.slice(0, index), turns.slice(index)];
    if (!continued && hasMissed(submission, rest)) {
      throw new Refusal(409, `The chat has later messages than the page shows. ${RELOAD}`);
    }
    const history = submission.messages.slice(0, -this.#questions.length || undefined);
    const shown = shownTurns(transcript, history);
    this.#earlier = before.filter(
      (turn) => shown.has(turn) || !turn.question || !submission.isComplete,
    );
    const dropped =
      continued?.keys.slice(this.turn.keys.length) ?? rest.flatMap(({ keys }) => keys);
    this.replaces = [...transcript.strays, ...dropped];
  }

  /**
   * Return the messages to store, of which there is at least one, and add them to their turns.
   *
   * @throws Refusal if the request continues a turn, and does not answer what that waits for.
   */
  async accept(tools: ToolSet): Promise<StoredMessage[]> {
    const added: StoredMessage[] = [];
    const add = (turn: Turn, message: StoredMessage) => {
      turn.add(message);
      added.push(message);
    };
    for (const turn of this.#earlier.filter(({ calls }) => calls.some(isPending))) {
      add(turn, await this.#dismiss(turn, tools));
    }
    if (this.#questions.length === 0) add(this.turn, await this.#continue(tools));
    for (const question of this.#questions) {
      const turn = question === this.#questions.at(-1) ? this.turn : new Turn(crypto.randomUUID());
      if (turn !== this.turn) this.#earlier.push(turn);
      add(turn, questionIn(question, turn.id));
    }
    return added;
  }

  /** Return what the model sees, after `accept`. */
  prompt(): ModelMessage[] {
    return [...this.#earlier.flatMap((turn) => turn.closedPrompt()), ...this.turn.prompt()];
  }

  /** End the pending calls of an earlier turn. An approval comes too late to run its tool. */
  async #dismiss(turn: Turn, tools: ToolSet): Promise<StoredMessage> {
    const answers = new Map<Call, Answer>();
    for (const call of turn.calls.filter(isPending)) {
      const answer = await answerTo(call, this.#partFor(call, turn), tools);
      const hasResult = answer?.content.some(({ type }) => type === "tool-result");
      answers.set(call, answer && hasResult ? answer : dismissalOf(call));
    }
    return messageOf(turn, answers);
  }

  /** Return the browser's answers. Without any, the message is empty, and takes the turn over. */
  async #continue(tools: ToolSet): Promise<StoredMessage> {
    const { turn } = this;
    const answers = new Map<Call, Answer>();
    for (const call of this.needsReplay ? [] : turn.calls) {
      const part = this.#partFor(call, turn);
      if (isPending(call)) {
        const answer = await answerTo(call, part, tools);
        if (!answer) throw new Refusal(400, `The call of ${call.part.toolName} has no answer yet.`);
        answers.set(call, answer);
      } else if (!isSettled(call) || !part) {
        throw new Refusal(409, `${call.part.toolName} has already been started. ${RELOAD}`);
      }
    }
    if (answers.size === 0 && !this.needsReplay) this.#checkRetry();
    return messageOf(turn, answers);
  }

  /** Without new answers, a request may only retry a model call that follows what it shows. */
  #checkRetry(): void {
    const { turn } = this;
    const isShown = (call: Call) => String(this.#partFor(call, turn)?.state).startsWith("output-");
    if (turn.prompt().at(-1)?.role === "assistant" || !turn.calls.every(isShown)) {
      throw new Refusal(409, `The chat is not waiting for this answer. ${RELOAD}`);
    }
  }

  #partFor(call: Call, turn: Turn) {
    const { messages } = this.#submission;
    return partFor(
      call,
      messages.findLast(({ id, role }) => id === turn.id && role === "assistant"),
    );
  }
}

/** Return the last user message, and those directly before it whose own requests have failed. */
function newQuestions(transcript: Transcript, messages: BrowserMessage[]): BrowserMessage[] {
  const last = messages.slice(messages.findLastIndex(({ role }) => role !== "user") + 1);
  const firstNew = last.findIndex((message) => !isStoredAs(message, transcript.turnOf(message)));
  const questions = last.slice(firstNew);
  if (new Set(questions.map(({ id }) => id)).size < questions.length) {
    throw new Refusal(400, "Two messages have the same id.");
  }
  return questions;
}

/** Whether a request reveals that its page has not seen all the turns that it would replace. */
function hasMissed({ shownIds, messageId }: Submission, replaced: Turn[]): boolean {
  if (shownIds) return replaced.flatMap(uiMessagesOf).some(({ id }) => !shownIds.has(id));
  // A request that names no message means the last turn that the page knows.
  if (messageId == null) return replaced.length > 1;
  const isNamed = ({ id, question }: Turn) => id === messageId || question?.id === messageId;
  return replaced.length > 0 && !replaced.some(isNamed);
}

function shownTurns(transcript: Transcript, history: BrowserMessage[]): Set<Turn | undefined> {
  // A page may begin with a greeting of its own.
  const firstQuestion = history.findIndex(({ role }) => role === "user");
  const shown = firstQuestion < 0 ? [] : history.slice(firstQuestion);
  for (const message of shown) {
    const turn = transcript.turnOf(message);
    if (message.role === "user" ? !isStoredAs(message, turn) : !turn) {
      throw new Refusal(409, `The page shows a message that the chat does not have. ${RELOAD}`);
    }
  }
  return new Set(shown.map((message) => transcript.turnOf(message)));
}

function isStoredAs(message: BrowserMessage, turn: Turn | undefined): boolean {
  const contentOf = (parts: readonly object[]) =>
    JSON.stringify(parts.flatMap((part) => Object(part).text ?? Object(part).url ?? []));
  const stored = turn && questionOf(turn);
  return stored !== undefined && contentOf(stored.parts) === contentOf(message.parts);
}

function messageOf(turn: Turn, answers: Map<Call, Answer>): StoredMessage {
  const content = [...answers.values()].flatMap((answer) => answer.content);
  const notes = [...answers].flatMap(([{ part }, { note }]) =>
    note ? [[part.toolCallId, note] as const] : [],
  );
  const calls = notes.length > 0 ? Object.fromEntries(notes) : undefined;
  return { role: "tool", content, ui: { turn: turn.id, calls } };
}
