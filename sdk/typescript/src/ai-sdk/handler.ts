/**
 * The route for `useChat`.
 *
 * A request reads the chat and its user from one snapshot, and commits its change only if the chat's
 * last key is still the same. Keys are never reused, so the check of the user, and that a call is
 * pending, are atomic with the write. See docs/design/client.md.
 */
import {
  createUIMessageStream,
  createUIMessageStreamResponse,
  type ToolSet,
  type UIMessage,
} from "ai";
import { Chat } from "../chat.js";
import type { Statehouse } from "../client.js";
import {
  ConflictError,
  InvalidRequestError,
  invalidRequest,
  PermissionDeniedError,
  ThreadDeletedError,
} from "../errors.js";
import { checkOptions } from "../option-names.js";
import { textOfId } from "../selection.js";
import type { StepState } from "../step.js";
import { asSent } from "../turn.js";
import { Refusal, type Submission, submissionIn } from "./browser.js";
import { Plan } from "./plan.js";
import { type AnswerOptions, ATTEMPTS_MAX, Reply } from "./reply.js";
import { type Note, type StoredMessage, Transcript } from "./transcript.js";
import { chunksOf, uiMessagesOf } from "./ui-messages.js";

/** A commit has at most 1,024 operations. */
const CHANGES_PER_COMMIT = 1000;
const NOT_YOURS = "This chat belongs to another user, or to none.";

/** The id of a user. The number 7 and the string "7" are the same user. */
export type UserId = string | number | bigint | { toJSON(): string };

/** A request that the model is about to answer. */
export interface ChatRequest {
  /** What tools read and write through this is stored with their step. */
  turn: StepState;
  user: string;
  chatId: string;
  /** The request's JSON, with the fields that your page adds. It is untrusted. */
  body: Record<string, unknown>;
}

export interface ChatHandlerOptions<Tools extends ToolSet> {
  /** Return the authenticated user. For `null` or `undefined`, the response has status 401. */
  user(request: Request): UserId | null | undefined | PromiseLike<UserId | null | undefined>;
  /**
   * Return the options of `streamText`, such as `model`, `tools` and `stopWhen`. Their callbacks are
   * kept. It is called again if the chat changes meanwhile, so it must have no side effects.
   */
  answer(request: ChatRequest): AnswerOptions<Tools> | PromiseLike<AnswerOptions<Tools>>;
  /**
   * Keeps a serverless function running until the turn is stored, even if the browser has left:
   * `after` from `next/server`, or your platform's `waitUntil`.
   */
  waitUntil?: ((work: Promise<void>) => void) | undefined;
  /** The name of the chat's metadata that has its user. Defaults to `user_id`. */
  userMetadata?: string | undefined;
}

export interface ChatHandler {
  /** Serves `useChat`. A request that is refused has a status from 400 to 415, and stores nothing. */
  POST(request: Request): Promise<Response>;
  /** Responds to `?id=CHAT` with the `messages` of that chat, as JSON. */
  GET(request: Request): Promise<Response>;
  /**
   * Return the `messages` that `useChat` starts with. A chat that does not exist has none.
   *
   * @throws PermissionDeniedError if the chat is not this user's.
   */
  messages(chatId: string, user: UserId): Promise<UIMessage[]>;
}

/** Create the route for `useChat`. A chat belongs to the user who sends its first message. */
export function chatHandler<Tools extends ToolSet>(
  client: Statehouse,
  options: ChatHandlerOptions<Tools>,
): ChatHandler {
  checkOptions("chatHandler", options, {
    user: true,
    answer: true,
    waitUntil: true,
    userMetadata: true,
  });
  const chats = new Chats(client, options as unknown as ChatHandlerOptions<ToolSet>);
  return {
    POST: (request) =>
      chats.serve(request, async (user) => chats.answer(await submissionIn(request), user)),
    GET: (request) =>
      chats.serve(request, async (user) => {
        const chatId = new URL(request.url).searchParams.get("id");
        if (!chatId) throw new Refusal(400, "The request has no chat id.");
        const headers = { "cache-control": "private, no-store" };
        return Response.json(await chats.messages(chatId, user), { headers });
      }),
    messages: async (chatId, user) => {
      try {
        return await chats.messages(chatId, checkedUser(user));
      } catch (error) {
        const isForeign = error instanceof Refusal && error.status === 403;
        throw isForeign ? new PermissionDeniedError("PermissionDenied", NOT_YOURS) : error;
      }
    },
  };
}

class Chats {
  readonly #client: Statehouse;
  readonly #options: ChatHandlerOptions<ToolSet>;
  readonly #userMetadata: string;

  constructor(client: Statehouse, options: ChatHandlerOptions<ToolSet>) {
    this.#client = client;
    this.#options = options;
    this.#userMetadata = options.userMetadata ?? "user_id";
  }

  /** Authenticate a request, and turn a refusal into its response. */
  async serve(request: Request, respond: (user: string) => Promise<Response>): Promise<Response> {
    try {
      const user = await this.#options.user(request);
      if (user === undefined || user === null) throw new Refusal(401, "Sign in to use the chat.");
      return await respond(checkedUser(user));
    } catch (error) {
      if (error instanceof Refusal) return new Response(error.message, { status: error.status });
      throw error;
    }
  }

  async messages(chatId: string, user: string): Promise<UIMessage[]> {
    const transcript = await this.#read(new Chat(chatId, this.#client), user);
    return asSent(transcript.turns.flatMap(uiMessagesOf)) as UIMessage[];
  }

  async answer(submission: Submission, user: string): Promise<Response> {
    for (let attempt = 1; attempt <= ATTEMPTS_MAX; attempt++) {
      const response = await this.#attempt(submission, user);
      if (response) return response;
    }
    throw new Refusal(409, "Other requests keep changing the chat. Try again.");
  }

  /** Return nothing if the chat has changed since it was read. */
  async #attempt(submission: Submission, user: string): Promise<Response | undefined> {
    const { chatId, body } = submission;
    const chat = new Chat<StoredMessage>(chatId, this.#client);
    const transcript = await this.#read(chat, user);
    const plan = new Plan(transcript, submission);
    const request = crypto.randomUUID();
    const origin = transcript.origin ?? request;
    const reply = new Reply(chat, plan.turn, request, origin);
    const options = await this.#options.answer({ turn: reply.state, user, chatId, body });
    const replayed = plan.needsReplay ? chunksOf(plan.turn) : [];
    const accepted = await plan.accept(options.tools ?? {});
    const messages = accepted.map((message) => {
      return { ...message, ui: { ...(message.ui as Note), request, origin } };
    });
    const metadata = { [this.#userMetadata]: user };
    const owned = transcript.lastKey ? chat : new Chat(chatId, this.#client, { metadata });
    const lastKey = await commit(owned, transcript, plan, messages).catch(refuseInvalid);
    if (lastKey === undefined) return undefined;

    let work = Promise.resolve();
    const stream = createUIMessageStream({
      execute: ({ writer }) => {
        writer.write({ type: "start", messageId: plan.turn.id });
        for (const chunk of replayed) writer.write(chunk);
        work = reply.run(options, plan.prompt(), lastKey, (chunk) => writer.write(chunk));
        return work;
      },
    });
    this.#options.waitUntil?.(work);
    return createUIMessageStreamResponse({ stream });
  }

  /** Read a chat that is this user's, or that nobody has used. */
  async #read(chat: Chat<StoredMessage>, user: string): Promise<Transcript> {
    const page = await chat.read().catch(refuseInvalid);
    const users = page.metadata[this.#userMetadata] ?? [];
    const isNew = users.length === 0 && page.keys.length === 0;
    if (!isNew && (users.length !== 1 || users[0] !== user)) throw new Refusal(403, NOT_YOURS);
    // A second user would make the deleted chat shared, and `forget` could erase it for neither.
    if (page.formerUsers.some((former) => former !== user)) throw new Refusal(403, NOT_YOURS);
    if (page.isForeign) throw new Refusal(403, NOT_YOURS);
    return new Transcript(page);
  }
}

/** Store a request's change, and return the chat's last key, or nothing after a conflict. */
async function commit(
  chat: Chat<object>,
  { lastKey: after }: Transcript,
  { replaces, turn }: Plan,
  messages: object[],
): Promise<string | undefined> {
  try {
    if (replaces.length + messages.length <= CHANGES_PER_COMMIT || replaces.length <= 1) {
      return (await chat.append(messages, { after, replaces, runId: turn.id })).lastKey;
    }
    // Too many for one commit. Remove the latest, which leaves a valid chat, and plan again.
    const count = Math.min(replaces.length - 1, CHANGES_PER_COMMIT);
    const latest = replaces.toSorted().slice(-count);
    await chat.append([], { after, replaces: latest, runId: turn.id });
  } catch (error) {
    if (!(error instanceof ConflictError || error instanceof ThreadDeletedError)) throw error;
  }
  return undefined;
}

/** The browser chooses the chat's id and its messages, so it is at fault if they are invalid. */
function refuseInvalid(error: unknown): never {
  throw error instanceof InvalidRequestError ? new Refusal(400, error.message) : error;
}

function checkedUser(given: unknown): string {
  const user = textOfId(given) ?? given;
  if (typeof user === "string" && user.includes("\0")) {
    throw invalidRequest("a user must not contain NUL");
  }
  if (typeof user === "string" ? user !== "" : Number.isFinite(user)) return String(user);
  const kind = typeof user === "string" || typeof user === "number" ? `"${user}"` : typeof user;
  throw invalidRequest(`a user must be a non-empty string, a number or an id object, not ${kind}`);
}
