/** The model's work for one request: it is streamed to the browser, and stored step by step. */
import {
  type ModelMessage,
  type StepResult,
  streamText,
  type ToolSet,
  type UIMessage,
  type UIMessageChunk,
} from "ai";
import type { Chat } from "../chat.js";
import { ConflictError } from "../errors.js";
import type { ChatCommit, ChatStep } from "../step.js";
import { outcomeOf, type ToolEvent } from "../tool-runs.js";
import { asSent, ChatTurn, type StartingStep } from "../turn.js";
import {
  type CallNote,
  type Note,
  partsOf,
  type StoredMessage,
  Transcript,
  type Turn,
} from "./transcript.js";
import { ERROR_TEXT } from "./ui-messages.js";

/** The options of `streamText`, without the messages. */
export type AnswerOptions<Tools extends ToolSet = ToolSet> = Omit<
  Parameters<typeof streamText<Tools>>[0],
  "messages" | "prompt" | "abortSignal"
>;

/** How often a commit is tried while other requests keep changing the chat. */
export const ATTEMPTS_MAX = 20;

type Callback = (event: never) => unknown;

export class Reply {
  /** The application's tools read and write through this. */
  readonly state: ChatTurn;
  readonly #chat: Chat<StoredMessage>;
  readonly #turn: Turn;
  readonly #request: string;
  readonly #origin: string;
  readonly #outputs = new Map<string, { input: unknown; output: unknown }>();
  #tools: ToolSet = {};
  #sources: UIMessage["parts"] = [];
  /** Each commit requires that this is still the last key, so none outlives the chat. */
  #lastKey = "";
  #hasFailed = false;

  constructor(chat: Chat<StoredMessage>, turn: Turn, request: string, origin: string) {
    this.#chat = chat;
    this.#turn = turn;
    this.#request = request;
    this.#origin = origin;
    const onError = (error: unknown) => {
      this.#hasFailed = true;
      if (!(error instanceof Superseded))
        console.error("Statehouse could not store a step:", error);
    };
    this.state = new ChatTurn(
      (options) => chat.step(options),
      { runId: turn.id, onError },
      async (step, messages, isCutShort) => {
        const stored = messages as StoredMessage[];
        if (isCutShort) await this.#convertOutputs(stored);
        await this.#store(step, this.#withNotes(stored));
      },
    );
  }

  /** Call the model, and send its answer. This ends once all of that is stored, and never throws. */
  async run(
    options: AnswerOptions,
    messages: ModelMessage[],
    lastKey: string,
    send: (chunk: UIMessageChunk) => void,
  ): Promise<void> {
    this.#tools = options.tools ?? {};
    this.#lastKey = lastKey;
    let finish: UIMessageChunk | undefined;
    let hasModelFailed = false;
    try {
      const result = streamText({ ...options, ...this.#hooks(options), messages });
      const onError = () => ERROR_TEXT;
      const chunks = result.toUIMessageStream({ sendStart: false, sendSources: true, onError });
      for await (const chunk of chunks) {
        // The browser may retry as soon as it has either, so they wait until all is stored.
        if (chunk.type === "error") hasModelFailed = true;
        else if (chunk.type === "finish") finish = chunk;
        else send(chunk);
      }
    } catch (error) {
      console.error(error);
    }
    // A failed commit has set `#hasFailed`, and the AI SDK has reported a failed model.
    const isStored = await this.state.finish().then(
      () => true,
      () => false,
    );
    if (hasModelFailed) finish = undefined;
    const hasSucceeded = finish !== undefined;
    await this.#end(hasSucceeded, hasSucceeded && !isStored).catch(() => {});
    send(finish && !this.#hasFailed ? finish : { type: "error", errorText: ERROR_TEXT });
  }

  /** Return the turn's hooks, each followed by the application's own, under either of its names. */
  #hooks(options: AnswerOptions) {
    const { hooks } = this.state;
    const own = options as unknown as Record<string, Callback | undefined>;
    const forward = (event: unknown, ...names: string[]) =>
      names.map((name) => own[name]).find(Boolean)?.(event as never);
    return {
      abortSignal: hooks.abortSignal,
      prepareStep: async (step: StartingStep) => {
        await hooks.prepareStep(step);
        return forward(step, "prepareStep") as undefined;
      },
      onStepEnd: undefined,
      onStepFinish: async (step: StepResult<ToolSet>) => {
        this.#sources = step.sources.map(sourcePartOf);
        await hooks.onStepFinish(step);
        await forward(step, "onStepEnd", "onStepFinish");
      },
      onToolExecutionStart: undefined,
      experimental_onToolCallStart: async (event: ToolEvent) => {
        hooks.experimental_onToolCallStart(event);
        await forward(event, "onToolExecutionStart", "experimental_onToolCallStart");
      },
      onToolExecutionEnd: undefined,
      experimental_onToolCallFinish: async (event: ToolEvent) => {
        const { toolCallId, toolName, input } = event.toolCall;
        const outcome = outcomeOf(event);
        if (this.#tools[toolName]?.toModelOutput && !("error" in outcome)) {
          this.#outputs.set(toolCallId, { input, output: outcome.output });
        }
        hooks.experimental_onToolCallFinish(event);
        await forward(event, "onToolExecutionEnd", "experimental_onToolCallFinish");
      },
    };
  }

  /** Apply `toModelOutput`, which the AI SDK does only in a step that finishes. */
  async #convertOutputs(messages: StoredMessage[]): Promise<void> {
    for (const part of messages.flatMap(partsOf)) {
      if (part.type !== "tool-result") continue;
      const { toolCallId, toolName } = part;
      const run = this.#outputs.get(toolCallId);
      const output = run && (await this.#tools[toolName]?.toModelOutput?.({ toolCallId, ...run }));
      part.output = output ?? part.output;
    }
  }

  #withNotes(messages: StoredMessage[]): StoredMessage[] {
    const noted = messages.map((message) => {
      const ui: Note = { ...message.ui, turn: this.#turn.id, reply: this.#request };
      if (message.role === "assistant" && this.#sources.length > 0) ui.parts = this.#sources;
      const calls = partsOf(message).flatMap((part): [string, CallNote][] => {
        if (part.type === "tool-call" && this.#tools[part.toolName]?.type === "dynamic") {
          return [[part.toolCallId, { dynamic: true }]];
        }
        if (part.type !== "tool-result") return [];
        const run = this.#outputs.get(part.toolCallId);
        return run ? [[part.toolCallId, { output: run.output ?? null }]] : [];
      });
      if (calls.length > 0) ui.calls = Object.fromEntries(calls);
      return { ...message, ui };
    });
    this.#outputs.clear();
    this.#sources = [];
    return asSent(noted) as StoredMessage[];
  }

  /**
   * Store an empty message if `regenerate` would otherwise mistake how the turn has ended, or to
   * carry what callbacks wrote after the last step.
   */
  async #end(hasSucceeded: boolean, hasWrites: boolean): Promise<void> {
    const ended = hasSucceeded && this.#turn.isCutShort;
    const failed = !hasSucceeded && this.#turn.messages.at(-1)?.role === "assistant";
    if (!ended && !failed && !hasWrites) return;
    const ui = { ended: ended || undefined, failed: failed || undefined };
    await this.state.append([{ role: "tool", content: [], ui }]);
  }

  /**
   * Commit a step. If another request has replaced the turn meanwhile, the step's tools have still
   * run. So it is committed with their writes, and its messages are then removed.
   */
  async #store(step: ChatStep<object>, messages: StoredMessage[]): Promise<void> {
    step.append(messages);
    let isSuperseded = false;
    let commit: ChatCommit | undefined;
    for (let attempt = 1; !commit; attempt++) {
      try {
        commit = await step.commitAfter(this.#lastKey);
      } catch (error) {
        if (!(error instanceof ConflictError) || attempt === ATTEMPTS_MAX) throw error;
        const transcript = await this.#reread(error);
        const turn = transcript.turnOf({ id: this.#turn.id, role: "assistant" });
        isSuperseded = turn?.request !== this.#request;
      }
    }
    this.#lastKey = commit.lastKey;
    if (isSuperseded) return this.#remove(commit.keys);
    for (const message of messages) this.#turn.add(message);
  }

  async #remove(replaces: string[]): Promise<never> {
    for (let attempt = 1; ; attempt++) {
      try {
        await this.#chat.append([], { after: this.#lastKey, replaces, runId: this.#turn.id });
        throw new Superseded();
      } catch (error) {
        if (!(error instanceof ConflictError) || attempt === ATTEMPTS_MAX) throw error;
        await this.#reread(error);
      }
    }
  }

  /** Catch up after a conflict. Throw it if the chat is gone, or if it was about a tool's write. */
  async #reread(conflict: ConflictError): Promise<Transcript> {
    const { conflicts } = conflict.details;
    if (Array.isArray(conflicts) && conflicts.length > 0) throw conflict;
    const transcript = new Transcript(await this.#chat.read());
    if (transcript.origin !== this.#origin) throw conflict;
    this.#lastKey = transcript.lastKey;
    return transcript;
  }
}

/** Ends a reply whose turn another request has replaced or taken over. */
class Superseded extends Error {}

function sourcePartOf(source: StepResult<ToolSet>["sources"][number]): UIMessage["parts"][number] {
  const { id: sourceId } = source;
  if (source.sourceType === "url") {
    return { type: "source-url", sourceId, url: source.url, title: source.title };
  }
  const { mediaType, title, filename } = source;
  return { type: "source-document", sourceId, mediaType, title, filename };
}
