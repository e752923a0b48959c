/**
 * The hook for Vercel's AI SDK, which this module does not import.
 *
 * The AI SDK waits for `onStepFinish` before it starts the next step, but discards whatever that
 * throws. So a failed commit is reported in the ways that remain: see `ChatTurn`.
 */
import { invalidRequest } from "./errors.js";
import type { SearchHit, SearchRange, StateRecord, Value, ValueOptions } from "./records.js";
import {
  bytesAsText,
  type ChatStep,
  type StepCondition,
  type StepOptions,
  type StepState,
} from "./step.js";
import { Cancellation } from "./waiting.js";

/** The options of a turn. Its metadata is stored with every step. */
export interface TurnOptions extends Omit<StepOptions, "idempotencyKey"> {
  /** Called if a step cannot be stored. Defaults to `console.error`. */
  onError?: ((error: unknown) => void) | undefined;
}

/** What a turn needs of the AI SDK's `StepResult`. */
export interface FinishedStep {
  readonly stepNumber: number;
  readonly response: { readonly messages: readonly object[] };
}

/** Options for `generateText` or `streamText`. */
export interface TurnHooks {
  /** Commits the step's new messages, with what its tools read and wrote through the turn. */
  onStepFinish(step: FinishedStep): Promise<void>;
  /** Aborted if a commit fails, or with the turn's `signal`. */
  abortSignal: AbortSignal;
}

/**
 * One call of `generateText` or `streamText`. Its tools read and write through the turn.
 *
 * If a step cannot be stored, the turn calls `onError`, aborts the call and stores no later step.
 * All its methods then throw that error, including `finish`.
 */
export class ChatTurn implements StepState {
  /** Spread these into the options of the call. */
  readonly hooks: TurnHooks;
  readonly #begin: (after: string | undefined) => ChatStep<object>;
  readonly #options: TurnOptions;
  readonly #cancellation: Cancellation;
  #step: ChatStep<object>;
  /** How many of the call's response messages are stored. Each step repeats the earlier ones. */
  #storedCount = 0;
  #hasSeenStep = false;
  #commits: Promise<void> = Promise.resolve();
  #failure: { error: unknown } | undefined;

  constructor(begin: (options: StepOptions) => ChatStep<object>, options: TurnOptions) {
    const runId = options.runId ?? crypto.randomUUID();
    // The signal ends the model's work. A step that has finished is still stored.
    const shared = { ...options, runId, signal: undefined, idempotencyKey: undefined };
    this.#begin = (after) => begin({ ...shared, after });
    this.#options = options;
    this.#cancellation = new Cancellation(options.signal);
    this.#step = this.#begin(options.after);
    this.hooks = {
      onStepFinish: (step) => {
        this.#commits = this.#commits.then(() => this.#commit(step));
        return this.#commits;
      },
      abortSignal: this.#cancellation.signal,
    };
  }

  async get<T = Value>(agentId: string, key: string): Promise<T | undefined> {
    return this.#currentStep().get<T>(agentId, key);
  }

  async getState<T = Value>(agentId: string, key: string): Promise<StateRecord<T>> {
    return this.#currentStep().getState<T>(agentId, key);
  }

  async search<T = Value>(
    agentId: string,
    query: string,
    range?: SearchRange,
  ): Promise<SearchHit<T>[]> {
    return this.#currentStep().search<T>(agentId, query, range);
  }

  put(agentId: string, key: string, value: unknown, options?: ValueOptions & StepCondition): void {
    this.#currentStep().put(agentId, key, value, options);
  }

  delete(agentId: string, key: string, options?: StepCondition): void {
    this.#currentStep().delete(agentId, key, options);
  }

  /**
   * Confirm that the whole turn is stored. Call it once the AI SDK's call or stream has ended.
   *
   * @throws The error of a failed commit. If no step has finished, or writes are left over from one
   *   that did not: the reason of the aborted `signal`, or else an InvalidRequestError.
   */
  async finish(): Promise<void> {
    await this.#commits;
    this.#cancellation.release();
    if (this.#currentStep().hasWrites || !this.#hasSeenStep) {
      this.#options.signal?.throwIfAborted();
      throw invalidRequest(
        "the turn's last step did not finish, so its messages and writes were not stored. Unless" +
          " the model failed, pass `...turn.hooks` to the AI SDK, and call finish() after its call" +
          " or stream has ended",
      );
    }
  }

  #currentStep(): ChatStep<object> {
    if (this.#failure) throw this.#failure.error;
    return this.#step;
  }

  async #commit({ stepNumber, response }: FinishedStep): Promise<void> {
    if (this.#failure) return;
    try {
      this.#hasSeenStep = true;
      if (stepNumber === 0) this.#storedCount = 0;
      const added = response.messages.slice(this.#storedCount);
      if (added.length === 0) return;
      this.#step.append(asSent(added));
      const { lastKey } = await this.#step.commit();
      this.#storedCount += added.length;
      this.#step = this.#begin(this.#options.after === undefined ? undefined : lastKey);
    } catch (error) {
      this.#failure = { error };
      this.#cancellation.abort(error);
      (this.#options.onError ?? logFailure)(error);
    }
  }
}

/**
 * Return messages as a provider sends them to the model, which is with `JSON.stringify`.
 *
 * The tools have already run, so a NaN in a result must not cost the step its record.
 */
function asSent(messages: readonly object[]): object[] {
  function replace(this: Record<string, unknown>, name: string, part: unknown): unknown {
    const text = bytesAsText(this[name]); // A Buffer's `part` is the result of its `toJSON`.
    if (typeof text === "string") return text;
    return typeof part === "bigint" ? String(part) : part;
  }
  return JSON.parse(JSON.stringify(messages, replace));
}

function logFailure(error: unknown): void {
  console.error("Statehouse could not store a step of a chat:", error);
}
