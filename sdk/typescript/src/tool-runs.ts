/** The tools that the AI SDK has started, and whose results are not stored yet. */
import { messageOf } from "./errors.js";
import { abortable, Cancellation } from "./waiting.js";

/** What a turn needs of the AI SDK's events about a tool. */
export interface ToolEvent {
  readonly toolCall: {
    readonly toolCallId: string;
    readonly toolName: string;
    readonly input: unknown;
    readonly providerMetadata?: unknown;
  };
  /** In version 6, the event itself has the `output` or the `error`. */
  readonly toolOutput?: object;
}

/** The result that stands in for one that never came. */
export const UNKNOWN_OUTCOME = {
  type: "error-text",
  value: "The tool was started, but its outcome is unknown. It may have taken effect.",
} as const;

/** Return what a tool returned or threw. */
export function outcomeOf(event: ToolEvent): { output?: unknown; error?: unknown } {
  return event.toolOutput ?? (event as object);
}

interface Run {
  call: ToolEvent["toolCall"];
  /** An approved call was stored by an earlier turn. */
  isCallStored: boolean;
  output: object;
  ended: Promise<void>;
  end(): void;
}

export class ToolRuns {
  readonly #runs = new Map<string, Run>();

  get isEmpty(): boolean {
    return this.#runs.size === 0;
  }

  start({ toolCall: call }: ToolEvent, isCallStored: boolean): void {
    let end = () => {};
    const ended = new Promise<void>((resolve) => {
      end = resolve;
    });
    this.#runs.set(call.toolCallId, { call, isCallStored, output: UNKNOWN_OUTCOME, ended, end });
  }

  finish(event: ToolEvent): void {
    const run = this.#runs.get(event.toolCall.toolCallId);
    if (!run) return;
    const outcome = outcomeOf(event);
    const value = outcome.output ?? null;
    run.output =
      "error" in outcome
        ? { type: "error-text", value: messageOf(outcome.error) }
        : { type: typeof value === "string" ? "text" : "json", value };
    run.end();
  }

  clear(): void {
    this.#runs.clear();
  }

  /** Wait for the tools, but no longer than this, and return their calls and results as messages. */
  async messages(timeoutMs: number): Promise<object[]> {
    const runs = [...this.#runs.values()];
    const deadline = new Cancellation();
    deadline.abortAfter(timeoutMs);
    await abortable(Promise.all(runs.map((run) => run.ended)), deadline.signal).catch(() => {});
    deadline.release();
    const calls = runs
      .filter((run) => !run.isCallStored)
      .map(({ call: { toolCallId, toolName, input, providerMetadata: providerOptions } }) => {
        return { type: "tool-call", toolCallId, toolName, input, providerOptions };
      });
    const results = runs.map(({ call: { toolCallId, toolName }, output }) => {
      return { type: "tool-result", toolCallId, toolName, output };
    });
    const messages = [
      { role: "assistant", content: calls },
      { role: "tool", content: results },
    ];
    return messages.filter(({ content }) => content.length > 0);
  }
}
