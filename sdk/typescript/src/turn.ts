/**
 * The hooks for Vercel's AI SDK, versions 6 and 7, which this module does not import.
 *
 * A call produces messages in three places, and the turn stores each before the next model call:
 * - Approved tools run before the first step. Their results are first seen in `prepareStep`.
 * - A step's messages are seen in `onStepFinish`. Version 6 repeats all earlier ones there.
 * - A step that is aborted or fails has no messages, but its tools may have run. `finish` builds
 *   messages from the events of those tools.
 *
 * The AI SDK waits for `onStepFinish` before it starts the next step, but discards whatever that
 * throws. So a failed commit is reported in the ways that remain: see `ChatTurn`.
 */
import { invalidRequest } from "./errors.js";
import { checkOptions, type NoOptions } from "./option-names.js";
import type { SearchHit, SearchRange, StateRecord, Value, ValueOptions } from "./records.js";
import {
  bytesAsText,
  type ChatStep,
  STEP_NAMES,
  type StepCondition,
  type StepOptions,
  type StepState,
} from "./step.js";
import { type ToolEvent, ToolRuns } from "./tool-runs.js";
import { Cancellation } from "./waiting.js";

const TOOL_WAIT_MS = 60_000;

/** The options of a turn. Its metadata is stored with every step. */
export interface TurnOptions extends Omit<StepOptions, "idempotencyKey" | "replaces"> {
  /** Called if a step cannot be stored. Defaults to `console.error`. */
  onError?: ((error: unknown) => void) | undefined;
}

const { idempotencyKey: _key, replaces: _replaces, ...SHARED_NAMES } = STEP_NAMES;

/** What a turn needs of the argument of the AI SDK's `prepareStep`. */
export interface StartingStep {
  readonly stepNumber: number;
  readonly messages: readonly object[];
  /** Since version 7. */
  readonly responseMessages?: readonly object[];
}

/** What a turn needs of the AI SDK's `StepResult`. */
export interface FinishedStep {
  readonly stepNumber: number;
  readonly response: { readonly messages: readonly object[] };
  /** Since version 7: what the user added before this step. */
  readonly experimental_steeringMessages?: readonly object[] | undefined;
}

/** Options for `generateText` or `streamText`. If you pass one yourself, call the turn's from it. */
export interface TurnHooks {
  /** Commits the results of approved tools, before the model is called. */
  prepareStep(step: StartingStep): Promise<undefined>;
  /**
   * Commits the step's new messages, with what its tools read and wrote through the turn. In
   * version 7, an `onStepEnd` takes its place.
   */
  onStepFinish(step: FinishedStep): Promise<void>;
  /** Notes the tool, in case its step never finishes. Version 7: `onToolExecutionStart`. */
  experimental_onToolCallStart(event: ToolEvent): void;
  /** Notes the tool's result. Version 7: `onToolExecutionEnd`. */
  experimental_onToolCallFinish(event: ToolEvent): void;
  /** Aborted if a commit fails, or with the turn's `signal`. */
  abortSignal: AbortSignal;
}

/** Commits a step with these messages. `isCutShort` means that the turn has built them itself. */
export type StepWriter = (
  step: ChatStep<object>,
  messages: object[],
  isCutShort: boolean,
) => Promise<void>;

/**
 * One call of `generateText` or `streamText`. Its tools read and write through the turn.
 *
 * If a step cannot be stored, the turn calls `onError`, aborts the call and stores no later step.
 * All its methods then throw that error, including `finish`.
 */
export class ChatTurn implements StepState {
  /** Spread these into the options of the call. */
  readonly hooks: TurnHooks;
  readonly #begin: () => ChatStep<object>;
  readonly #write: StepWriter;
  readonly #options: TurnOptions;
  readonly #cancellation: Cancellation;
  readonly #tools = new ToolRuns();
  #step: ChatStep<object>;
  /** In version 6, how many of the call's response messages are stored. */
  #storedCount: number | undefined;
  /** Whether `prepareStep` was called for a step that has not finished. */
  #isInStep = false;
  /** Version 7 prepares a step again if the user interrupts it, with the same messages. */
  #approvedResults: object | undefined;
  #hasSeenStep = false;
  #isCutShort = false;
  #commits: Promise<void> = Promise.resolve();
  #failure: { error: unknown } | undefined;

  constructor(
    begin: (options: StepOptions) => ChatStep<object>,
    options: TurnOptions,
    write: StepWriter = writerAfter(options.after),
  ) {
    checkOptions("turn", options, { ...SHARED_NAMES, onError: true });
    const { onError: _, runId, ...shared } = options;
    const stepOptions = { ...shared, runId: runId ?? crypto.randomUUID() };
    // The signal ends the model's work. A step that has finished is still stored.
    this.#begin = () => begin({ ...stepOptions, signal: undefined });
    this.#write = write;
    this.#options = options;
    this.#cancellation = new Cancellation(options.signal);
    this.#step = this.#begin();
    this.hooks = {
      prepareStep: async (step) => {
        await this.#enqueue(() => this.#startStep(step));
        this.#currentStep();
        return undefined;
      },
      onStepFinish: (step) => this.#enqueue(() => this.#finishStep(step)),
      experimental_onToolCallStart: (event) => {
        this.#step.beginTool();
        this.#tools.start(event, !this.#isInStep);
      },
      experimental_onToolCallFinish: (event) => this.#tools.finish(event),
      abortSignal: this.#cancellation.signal,
    };
  }

  /**
   * Commit the question or the approval that begins the turn. It gets the turn's run id, by which
   * it keeps its answer if turns overlap.
   */
  async append(messages: readonly object[], options: NoOptions = {}): Promise<void> {
    checkOptions("a turn's append", options, {});
    await this.#enqueue(() => this.#commit(messages));
    this.#currentStep();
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

  increment(agentId: string, key: string, amount?: number, options?: ValueOptions): void {
    this.#currentStep().increment(agentId, key, amount, options);
  }

  delete(agentId: string, key: string, options?: StepCondition): void {
    this.#currentStep().delete(agentId, key, options);
  }

  /**
   * Confirm that the whole turn is stored. Call it once the AI SDK's call or stream has ended, also
   * if that failed. If a step did not finish, this waits for its tools, for the turn's `timeoutMs`
   * or a minute, and stores their calls, results and writes.
   *
   * @throws The error of a failed commit. If no step has finished, or the last one ran tools and did
   *   not: the reason of the aborted `signal`, or else an InvalidRequestError.
   */
  async finish(): Promise<void> {
    await this.#enqueue(() => this.#storeTools());
    this.#cancellation.release();
    if (this.#currentStep().hasWrites || this.#isCutShort || !this.#hasSeenStep) {
      this.#options.signal?.throwIfAborted();
      throw invalidRequest(
        "the turn's last step did not finish, so its answer was not stored. Unless the model" +
          " failed, pass `...turn.hooks` to the AI SDK, call `turn.hooks.onStepFinish` from your" +
          " own `onStepEnd` or `onStepFinish`, and call finish() after the call or stream has ended",
      );
    }
  }

  #currentStep(): ChatStep<object> {
    if (this.#failure) throw this.#failure.error;
    return this.#step;
  }

  /** Run a task after the earlier ones. Its error ends the turn, and is not thrown here. */
  #enqueue(task: () => Promise<void>): Promise<void> {
    this.#commits = this.#commits.then(async () => {
      if (this.#failure || this.#isCutShort) return;
      try {
        await task();
      } catch (error) {
        this.#failure = { error };
        this.#cancellation.abort(error);
        (this.#options.onError ?? logFailure)(error);
      }
    });
    return this.#commits;
  }

  async #startStep({ stepNumber, messages, responseMessages }: StartingStep): Promise<void> {
    this.#isInStep = true;
    if (stepNumber !== 0) return;
    const results = responseMessages ?? (this.#tools.isEmpty ? [] : messages.slice(-1));
    this.#storedCount = responseMessages ? undefined : results.length;
    if (results[0] !== this.#approvedResults) await this.#commit(results);
    this.#approvedResults = results[0];
  }

  async #finishStep(step: FinishedStep): Promise<void> {
    if (typeof step.stepNumber !== "number") {
      throw invalidRequest("this AI SDK is too old, so the step was not stored; use 6 or 7");
    }
    if (!this.#isInStep) {
      throw invalidRequest(
        "the turn's `prepareStep` was not called, so the step was not stored; await" +
          " `turn.hooks.prepareStep(step)` in your own",
      );
    }
    [this.#isInStep, this.#hasSeenStep] = [false, true];
    const added = step.response.messages.slice(this.#storedCount);
    if (this.#storedCount !== undefined) this.#storedCount += added.length;
    await this.#commit([...(step.experimental_steeringMessages ?? []), ...added]);
  }

  async #storeTools(): Promise<void> {
    if (this.#tools.isEmpty) return;
    this.#isCutShort = true;
    await this.#commit(await this.#tools.messages(this.#options.timeoutMs ?? TOOL_WAIT_MS));
  }

  async #commit(messages: readonly object[]): Promise<void> {
    this.#tools.clear();
    if (messages.length === 0) return;
    await this.#write(this.#step, asSent(messages), this.#isCutShort);
    this.#step = this.#begin();
  }
}

/** Return a writer whose every commit must follow the one before, if the first must follow a key. */
function writerAfter(firstAfter: string | undefined): StepWriter {
  let after = firstAfter;
  return async (step, messages) => {
    step.append(messages);
    const { lastKey } = await step.commitAfter(after);
    if (after !== undefined) after = lastKey;
  };
}

/**
 * Return messages as a provider sends them to the model, which is with `JSON.stringify`.
 *
 * The tools have already run, so a NaN in a result must not cost the step its record.
 */
export function asSent(messages: readonly object[]): object[] {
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
