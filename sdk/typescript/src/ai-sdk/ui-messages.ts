/** Turns as the browser shows them. The AI SDK converts only in the other direction. */
import type { UIMessage, UIMessageChunk } from "ai";
import { type Call, type Part, partsOf, type StoredMessage, type Turn } from "./transcript.js";

type UIPart = UIMessage["parts"][number];

/** What the browser learns of an error on the server, whose text may be confidential. */
export const ERROR_TEXT = "An error occurred.";

/** Return a turn's question and answer, as far as it has them. */
export function uiMessagesOf(turn: Turn): UIMessage[] {
  const parts = answerOf(turn);
  const question = questionOf(turn);
  const answer: UIMessage[] = parts.length > 0 ? [{ id: turn.id, role: "assistant", parts }] : [];
  return question ? [question, ...answer] : answer;
}

export function questionOf({ question }: Turn): UIMessage | undefined {
  if (!question) return undefined;
  const { id, message } = question;
  return { id, role: "user", metadata: message.ui?.metadata, parts: uiPartsOf(message, []) };
}

/** Return the chunks that show a stored answer in a browser that has dropped it. */
export function chunksOf(turn: Turn): UIMessageChunk[] {
  return answerOf(turn).flatMap((part, index): UIMessageChunk[] => {
    if (part.type === "step-start") return [{ type: "start-step" }];
    if (part.type === "text" || part.type === "reasoning") {
      const id = `stored-${index}`;
      return [
        { type: `${part.type}-start`, id },
        { type: `${part.type}-delta`, id, delta: part.text },
        { type: `${part.type}-end`, id },
      ];
    }
    if (!("toolCallId" in part)) return [part as UIMessageChunk];
    const { toolCallId, providerExecuted } = part;
    const dynamic = part.type === "dynamic-tool";
    const toolName = dynamic ? part.toolName : part.type.slice("tool-".length);
    // `tool-input-available` would make the browser run its tool again.
    const chunks: UIMessageChunk[] = [
      { type: "tool-input-start", toolCallId, toolName, dynamic, providerExecuted },
      { type: "tool-input-delta", toolCallId, inputTextDelta: JSON.stringify(part.input ?? {}) },
    ];
    if (part.state === "output-available") {
      chunks.push({ type: "tool-output-available", toolCallId, dynamic, output: part.output });
    } else if (part.state === "output-error") {
      chunks.push({ type: "tool-output-error", toolCallId, dynamic, errorText: part.errorText });
    } else if (part.state === "output-denied") {
      chunks.push({ type: "tool-approval-request", toolCallId, approvalId: part.approval.id });
      chunks.push({ type: "tool-output-denied", toolCallId });
    }
    return chunks;
  });
}

function answerOf({ messages, calls }: Turn): UIPart[] {
  return messages
    .filter(({ role }) => role === "assistant")
    .flatMap((message) => [{ type: "step-start" } as const, ...uiPartsOf(message, calls)]);
}

function uiPartsOf(message: StoredMessage, calls: Call[]): UIPart[] {
  const state = message.role === "assistant" ? "done" : undefined;
  const parts = partsOf(message).flatMap((part): UIPart[] => {
    if (part.type === "text" || part.type === "reasoning") {
      return [{ type: part.type, text: part.text, state }];
    }
    if (part.type === "file" || part.type === "image") return fileOf(part);
    return calls.filter((call) => call.part === part).map(toolPartOf);
  });
  return [...parts, ...(message.ui?.parts ?? [])];
}

function fileOf(part: Extract<Part, { type: "file" | "image" }>): UIPart[] {
  const stored: unknown = part.type === "file" ? part.data : part.image;
  // Version 7 may wrap it. A reference to a provider's file cannot be shown.
  const data = typeof stored === "string" ? stored : (Object(stored).url ?? Object(stored).data);
  if (typeof data !== "string") return [];
  const mediaType = part.mediaType ?? "image/*";
  const url = URL.canParse(data) ? data : `data:${mediaType};base64,${data}`;
  return [
    { type: "file", mediaType, url, filename: "filename" in part ? part.filename : undefined },
  ];
}

function toolPartOf(call: Call): UIPart {
  const { toolCallId, toolName, input, providerExecuted } = call.part;
  const type = call.dynamic ? { type: "dynamic-tool", toolName } : { type: `tool-${toolName}` };
  const { approval } = call;
  return { ...type, toolCallId, input, providerExecuted, approval, ...stateOf(call) } as UIPart;
}

function stateOf({ approval, result, ...note }: Call): object {
  if (approval?.approved === false) return { state: "output-denied" };
  if (!result) {
    if (!approval) return { state: "input-available" };
    return { state: approval.approved ? "approval-responded" : "approval-requested" };
  }
  if (result.type === "execution-denied") {
    // The application's own policy has denied it.
    const denial = { id: approval?.id ?? "", approved: false, reason: result.reason };
    return { state: "output-denied", approval: denial };
  }
  if (result.type === "error-text" || result.type === "error-json") {
    return { state: "output-error", errorText: note.errorText ?? ERROR_TEXT };
  }
  return { state: "output-available", output: "output" in note ? note.output : result.value };
}
