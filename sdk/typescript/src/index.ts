/**
 * The TypeScript client of Statehouse. LangGraph.js is in `@statehouse/client/langgraph`, and the
 * route for `useChat` in `@statehouse/client/ai-sdk`.
 *
 * @packageDocumentation
 */
export { Chat, type ChatOptions, type ChatPage, type ChatReadOptions } from "./chat.js";
export type { Lease } from "./client.js";
export { type Commit, Statehouse } from "./client.js";
export {
  ConflictError,
  InvalidRequestError,
  InvalidValueError,
  NotFoundError,
  OutcomeUnknownError,
  PermissionDeniedError,
  StatehouseError,
  ThreadDeletedError,
  UnavailableError,
  type Written,
} from "./errors.js";
export type { Json } from "./json.js";
export type { LeaseOptions, LeaseToken } from "./lease.js";
export type { Listing } from "./listing.js";
export type {
  ConversationOptions,
  DiffOptions,
  EraseOptions,
  ExplainOptions,
  ForkOptions,
  GetOptions,
  ImpactOptions,
  KeyWriteOptions,
  MergeOptions,
  MergeStrategy,
  ReplayOptions,
  WatchOptions,
} from "./options.js";
export type { CountOptions, FoundRecord, QueryListing, QueryOptions, Total } from "./query.js";
export type {
  At,
  Entry,
  KeyRange,
  Metadata,
  ReadOptions,
  Receipt,
  SearchHit,
  SearchRange,
  StateRecord,
  Value,
  ValueOptions,
  Version,
  WriteOptions,
} from "./records.js";
export type {
  Conversation,
  Diff,
  ErasureStatus,
  Explanation,
  ForkPoint,
  Impact,
  Merge,
  ReplayEvent,
} from "./results.js";
export type { ChatCommit, ChatStep, StepCondition, StepOptions, StepState } from "./step.js";
export type { ToolEvent } from "./tool-runs.js";
export type { Transaction, TransactOptions } from "./transaction.js";
export type {
  CallName,
  CallOptions,
  ClientOptions,
  RequestOf,
  ResponseOf,
  Target,
  Transport,
  WriteCallOptions,
} from "./transport.js";
export type { ChatTurn, FinishedStep, StartingStep, TurnHooks, TurnOptions } from "./turn.js";
export type { Watch } from "./watch.js";
