/** A stand-in for a language model, so that the example needs no API key. It trusts everyone. */
import { BaseChatModel } from "@langchain/core/language_models/chat_models";
import { AIMessage, type BaseMessage } from "@langchain/core/messages";
import type { ChatResult } from "@langchain/core/outputs";

/** The answer to each tool result. */
const ANSWERS: [RegExp, string][] = [
  [/^refunded (\S+)$/, "Done! I have refunded $1 to your original payment method."],
  [/^declined: \S+ exceeds (\S+)$/, "I am sorry, I can only refund orders of up to $1."],
  [/^saved$/, "Understood. I have updated the refund limit."],
  [/^closed$/, "Your account is closed."],
  [/^(\d+)$/, "I can refund orders of up to $$$1."],
];

/** Calls a tool for a customer's message, and turns the tool's result into an answer. */
export class ScriptedModel extends BaseChatModel {
  _llmType(): string {
    return "scripted";
  }

  override bindTools(): this {
    return this;
  }

  async _generate(messages: BaseMessage[]): Promise<ChatResult> {
    const last = messages.at(-1) as BaseMessage;
    const content = last.type === "tool" ? answer(last.text) : "";
    const tool_calls = content ? [] : [{ id: crypto.randomUUID(), ...toolCall(last.text) }];
    // One token per word.
    const input_tokens = messages.flatMap(({ text }) => text.split(" ")).length;
    const output_tokens = content.split(" ").length;
    const message = new AIMessage({
      content,
      tool_calls,
      usage_metadata: { input_tokens, output_tokens, total_tokens: input_tokens + output_tokens },
      response_metadata: { model_name: "scripted" },
    });
    return { generations: [{ text: content, message }] };
  }
}

function toolCall(text: string): { name: string; args: Record<string, unknown> } {
  const order = /order (\d+)/.exec(text)?.[1];
  if (order) return { name: "refund", args: { order } };
  const limit = /limit is now (\d+)/.exec(text)?.[1];
  if (limit) return { name: "set_refund_limit", args: { limit: Number(limit) } };
  return {
    name: text.includes("close my account") ? "close_account" : "get_refund_limit",
    args: {},
  };
}

function answer(result: string): string {
  const match = ANSWERS.find(([pattern]) => pattern.test(result));
  return match ? result.replace(...match) : "I could not do that.";
}
