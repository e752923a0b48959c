/** A message log for any framework, whose steps record what they read and wrote. */
import { clientOf, type Statehouse } from "./client.js";
import { invalidRequest } from "./errors.js";
import { checkedLimit, PAGE_SIZE } from "./listing.js";
import { checkOptions } from "./option-names.js";
import { followTools } from "./parallel-tools.js";
import { textOfId } from "./selection.js";
import { type Bookmark, type ChatCommit, ChatStep, STEP_NAMES, type StepOptions } from "./step.js";
import {
  type CallOptions,
  CLIENT_NAMES,
  type ClientOptions,
  type Target,
  WRITE_CALL_NAMES,
  type WriteCallOptions,
} from "./transport.js";
import { ChatTurn, type TurnOptions } from "./turn.js";

/** The settings of a chat. Those of a client are allowed only with a target. */
export interface ChatOptions extends ClientOptions {
  /** Attributes by which the console finds the chat, such as `{ user_id: "ben" }`. */
  metadata?: Record<string, string | number | boolean | bigint | { toJSON(): string }> | undefined;
  /** Tags by which the console finds the chat. They replace its earlier tags, and nothing else. */
  tags?: string[] | undefined;
  /** Whether `delete` also erases the messages from history, and removes the chat's forks. */
  eraseOnDelete?: boolean | undefined;
}

/** The options of a chat's `read` and `messages`. */
export interface ChatReadOptions extends CallOptions {
  /** Only this many of the latest messages. Defaults to all. */
  limit?: number | undefined;
  /** The `earlier` of the previous page. */
  before?: string | undefined;
}

/** Consecutive messages of a chat, oldest first. */
export interface ChatPage<Message> {
  messages: Message[];
  /** The key of each message, in the chat's agent. */
  keys: string[];
  /** The `after` of an append that follows this page; `""` if the page is empty. */
  lastKey: string;
  /** The `before` that reads the previous page, if there is one. */
  earlier: string | undefined;
  /** The values, as text, of each name of the chat's metadata, in the same snapshot. */
  metadata: Record<string, string[]>;
  /** If the id is unused: the users of its deleted chats, unless those were erased or trimmed. */
  formerUsers: string[];
  /** Whether there is no chat, and the application uses its agent for something else. */
  isForeign: boolean;
}

/**
 * The messages of one conversation, stored as given in the agent `chat/<id>`.
 *
 * The console shows the formats of the AI SDK, OpenAI, Anthropic and Bedrock. Bytes in a message
 * read back as Base64 text.
 *
 * @typeParam Message - Your framework's type, such as the AI SDK's `ModelMessage`. Not checked.
 */
export class Chat<Message extends object = Record<string, unknown>> {
  readonly id: string;
  readonly client: Statehouse;
  readonly #options: ChatOptions;
  readonly #ownsClient: boolean;
  readonly #bookmark: Bookmark = { position: null };

  constructor(id: string, target: Statehouse | Target, options: ChatOptions = {}) {
    if (typeof id !== "string" || !id) {
      throw invalidRequest(`a chat's id must be a non-empty string, not ${JSON.stringify(id)}`);
    }
    const { metadata, tags: _tags, eraseOnDelete: _erase, ...clientOptions } = options;
    checkOptions("Chat", options, {
      ...CLIENT_NAMES,
      metadata: true,
      tags: true,
      eraseOnDelete: true,
    });
    for (const [name, value] of Object.entries(metadata ?? {})) {
      // Left out, it would hide the chat from a request to forget its user.
      if (value === undefined) throw invalidRequest(`the chat's metadata ${name} is undefined`);
    }
    this.id = id;
    this.client = clientOf(target, clientOptions);
    this.#options = options;
    this.#ownsClient = this.client !== target;
  }

  /** Return the messages, oldest first. */
  async messages(options?: ChatReadOptions): Promise<Message[]> {
    return (await this.read(options)).messages;
  }

  /** Return the messages with their keys, from one snapshot. */
  async read(options: ChatReadOptions = {}): Promise<ChatPage<Message>> {
    const count = checkedLimit(options.limit);
    const messages: Message[] = [];
    const keys: string[] = [];
    let { before } = options;
    let at: number | undefined;
    let metadata: Record<string, string[]> = {};
    let formerUsers: string[] = [];
    let isForeign = false;
    while (keys.length < count) {
      const limit = Math.min(count - keys.length, PAGE_SIZE);
      const request = { chat_id: this.id, limit, before, at };
      const page = await this.client.transport.call("chats/read", request, options);
      if (before === undefined) this.#bookmark.position = page.position;
      messages.unshift(...(page.messages as Message[]));
      keys.unshift(...page.keys);
      [before, at, metadata] = [page.earlier ?? undefined, page.served_at, page.metadata];
      [formerUsers, isForeign] = [page.former_users, page.is_foreign];
      if (before === undefined) break;
    }
    const lastKey = keys.at(-1) ?? "";
    return { messages, keys, lastKey, earlier: before, metadata, formerUsers, isForeign };
  }

  /**
   * Append from 1 to 1,000 messages in one commit.
   *
   * @throws ConflictError if `after` is set, and is not the key of the last message.
   */
  async append(messages: readonly Message[], options?: StepOptions): Promise<ChatCommit> {
    const step = this.#step(options);
    step.append(messages);
    return step.commit();
  }

  /** Begin a step: messages, with what was read and written to produce them, in one commit. */
  step(options: StepOptions = {}): ChatStep<Message> {
    followTools();
    return this.#step(options);
  }

  #step(options: StepOptions = {}): ChatStep<Message> {
    checkOptions("an append or a step", options, STEP_NAMES);
    const chat = {
      chat_id: this.id,
      metadata: metadataOf(this.#options),
      tags: this.#options.tags,
    };
    return new ChatStep(this.client, chat, options, this.#bookmark);
  }

  /** Begin a call of the AI SDK's `generateText` or `streamText`. Each of its steps is a commit. */
  turn(options: TurnOptions = {}): ChatTurn {
    return new ChatTurn((step) => this.step(step), options);
  }

  /** Remove the chat, if it exists. What its steps wrote to other agents stays. */
  async delete(options: WriteCallOptions = {}): Promise<void> {
    checkOptions("a chat's delete", options, WRITE_CALL_NAMES);
    const request = { chat_id: this.id, erase: this.#options.eraseOnDelete };
    await this.client.transport.call("chats/delete", request, options);
    this.#bookmark.position = null;
  }

  /** Close the client, unless the chat was given one. */
  async close(): Promise<void> {
    if (this.#ownsClient) await this.client.close();
  }

  /** Close the chat at the end of an `await using` block. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}

function metadataOf({ metadata }: ChatOptions) {
  if (!metadata) return undefined;
  const entries = Object.entries(metadata).map(([name, value]) => [name, textOfId(value) ?? value]);
  return Object.fromEntries(entries) as Record<string, string | number | boolean>;
}
