/**
 * The route for the AI SDK's `useChat`. It needs the package `ai`, version 6 or 7.
 *
 * @packageDocumentation
 */
export {
  type ChatHandler,
  type ChatHandlerOptions,
  type ChatRequest,
  chatHandler,
  type UserId,
} from "./handler.js";
export type { AnswerOptions } from "./reply.js";
