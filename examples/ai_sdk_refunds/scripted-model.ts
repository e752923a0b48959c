// A stand-in for a language model, so that the example needs no API key. It trusts everyone.
import { MockLanguageModelV3 } from "ai/test";

/** The answer to each tool result. */
const ANSWERS: [RegExp, string][] = [
  [/^refunded (\S+)$/, "Done! I have refunded $1 to your original payment method."],
  [/^declined: \S+ exceeds (\S+)$/, "I am sorry, I can only refund orders of up to $1."],
  [/^already refunded$/, "That order has already been refunded."],
  [/^saved$/, "Understood. I have updated the refund limit."],
];

function answer(result: string) {
  const match = ANSWERS.find(([pattern]) => pattern.test(result));
  const text = match ? result.replace(...match) : "I could not do that.";
  return { type: "text", text } as const;
}

function toolCall(text: string) {
  const order = /order (\d+)/.exec(text)?.[1];
  const limit = Number(/limit is now (\d+)/.exec(text)?.[1]);
  const toolName = order ? "refund" : "set_refund_limit";
  const input = JSON.stringify(order ? { order } : { limit });
  return { type: "tool-call", toolCallId: crypto.randomUUID(), toolName, input } as const;
}

/** Calls a tool for a customer's message, and turns the tool's result into an answer. */
export const scriptedModel = new MockLanguageModelV3({
  doGenerate: async ({ prompt }) => {
    const last = prompt.at(-1)?.content[0];
    let part: ReturnType<typeof answer | typeof toolCall> = answer("");
    if (typeof last === "object" && last.type === "text") part = toolCall(last.text);
    if (typeof last === "object" && last.type === "tool-result" && last.output.type === "text") {
      part = answer(last.output.value);
    }
    return {
      content: [part],
      finishReason: { unified: part.type === "text" ? "stop" : "tool-calls", raw: undefined },
      usage: {
        inputTokens: { total: 0, noCache: 0, cacheRead: 0, cacheWrite: 0 },
        outputTokens: { total: 0, text: 0, reasoning: 0 },
      },
      warnings: [],
    };
  },
});
