/** What surrounds the README's route: Next.js, the application's server code, and a browser. */
import {
  AbstractChat,
  type ChatState,
  DefaultChatTransport,
  type LanguageModel,
  type UIMessage,
} from "ai";
import type { ChatHandler } from "../../src/ai-sdk/index.js";
import type { Statehouse } from "../../src/index.js";

/** A text, or a tool to call, or several of them at once. */
export type Reply = string | { tool: string; input?: object; id?: string } | object[];
type Script = Reply | Error | (() => Promise<Reply>);

/** The model's next replies. A function delays one. */
export const script: Script[] = [];
/** What the model was given, with one line for each part. */
export const prompts: string[][] = [];

let callCount = 0;

function linesOf(prompt: any[]): string[] {
  const lineOf = (part: any) => {
    if (part.type === "tool-call") return `call ${part.toolName}`;
    if (part.type !== "tool-result") return part.text ?? part.mediaType;
    return `${part.toolName}: ${part.output.value ?? part.output.type}`;
  };
  return prompt.flatMap(({ content }) => (Array.isArray(content) ? content.map(lineOf) : content));
}

async function generate({ prompt, abortSignal }: any) {
  abortSignal?.throwIfAborted();
  prompts.push(linesOf(prompt));
  const next = script.shift() ?? new Error("the script has ended");
  if (next instanceof Error) throw next;
  const content = [typeof next === "function" ? await next() : next].flat().map((part: any) => {
    if (typeof part === "string") return { type: "text", text: part };
    if (!part.tool) return part;
    const [toolCallId, input] = [
      part.id ?? `call-${++callCount}`,
      JSON.stringify(part.input ?? {}),
    ];
    return { type: "tool-call", toolCallId, toolName: part.tool, input };
  });
  const has = (kind: string) => content.some(({ type }) => type === kind);
  const unified = has("error") ? "error" : has("tool-call") ? "tool-calls" : "stop";
  const usage = { inputTokens: {}, outputTokens: {} };
  return { content, finishReason: { unified }, usage, warnings: [] };
}

export const model = {
  specificationVersion: "v3",
  provider: "test",
  modelId: "scripted",
  supportedUrls: {},
  doGenerate: generate,
  async doStream(options: unknown) {
    const { content, ...finish } = await generate(options);
    const chunksOf = (part: any) =>
      part.type === "text" || part.type === "reasoning"
        ? ["start", "delta", "end"].map((stage) => {
            return { type: `${part.type}-${stage}`, id: "t", delta: part.text };
          })
        : [part];
    const chunks = [...content.flatMap(chunksOf), { type: "finish", ...finish }];
    return { stream: (ReadableStream as any).from(chunks) };
  },
} as unknown as LanguageModel;

export let client: Statehouse;

/** Import the README's route, which can be done once. */
export function loadRoute(connected: Statehouse): Promise<Route> {
  client = connected;
  return import("./route.js");
}

export const signedInUser = (request: Request) => request.headers.get("x-user");

/** Who bought each order. An order that is not listed belongs to whoever asks. */
export const buyers = new Map<string, string>();

export async function ownsOrder(user: string, order: string): Promise<boolean> {
  return (buyers.get(order) ?? user) === user;
}

const background: Promise<unknown>[] = [];

export function after(work: Promise<unknown>): void {
  background.push(work);
}

/** Wait for all that was passed to `after`. */
export async function settle(): Promise<void> {
  await Promise.all(background.splice(0));
}

export type Route = Pick<ChatHandler, "GET" | "POST">;

export function post(route: Route, body: unknown, user = "ben"): Promise<Response> {
  const headers = { "content-type": "application/json", ...(user && { "x-user": user }) };
  const init = { method: "POST", headers, body: JSON.stringify(body) };
  return route.POST(new Request("http://app.test/api/chat", init));
}

export function get(route: Route, id: string, user = "ben"): Promise<Response> {
  const headers = user ? { "x-user": user } : undefined;
  return route.GET(new Request(`http://app.test/api/chat?id=${id}`, { headers }));
}

/** The class behind `useChat`, without React. */
export class Tab extends AbstractChat<UIMessage> {
  /** Open a chat as a page does, with its stored messages. */
  static async open(route: Route, id: string = crypto.randomUUID(), user = "ben"): Promise<Tab> {
    const state: ChatState<UIMessage> = {
      status: "ready",
      error: undefined,
      messages: (await (await get(route, id, user)).json()) as UIMessage[],
      snapshot: (value) => structuredClone(value),
      pushMessage(message) {
        this.messages = [...this.messages, structuredClone(message)];
      },
      popMessage() {
        this.messages = this.messages.slice(0, -1);
      },
      replaceMessage(index, message) {
        this.messages = this.messages.with(index, structuredClone(message));
      },
    };
    const transport = new DefaultChatTransport({
      fetch: async (_, init) => {
        const response = await post(route, JSON.parse(init?.body as string), user);
        const options = { signal: init?.signal ?? undefined };
        return new Response(response.body?.pipeThrough(new TransformStream(), options), response);
      },
    });
    return new Tab({ id, state, transport });
  }

  /** The tool parts of its last message. */
  get calls(): any[] {
    return this.lastMessage?.parts.filter((part) => "toolCallId" in part) ?? [];
  }

  /** Answer the last request for an approval, and send that. */
  async decide(approved: boolean): Promise<void> {
    await this.addToolApprovalResponse({ id: this.calls.at(-1).approval.id, approved });
    await this.sendMessage();
  }

  /** Give the last call its output, and send that. */
  async output(output: unknown): Promise<void> {
    await this.addToolOutput({ tool: "", toolCallId: this.calls.at(-1).toolCallId, output });
    await this.sendMessage();
  }
}

/** Return a reply or result that waits for `release`, and a promise that it is being waited for. */
export function held<T>(value: T) {
  let [reach, release] = [() => {}, () => {}];
  const reached = new Promise<void>((resolve) => {
    reach = resolve;
  });
  const released = new Promise<void>((resolve) => {
    release = resolve;
  });
  const wait = () => {
    reach();
    return released.then(() => value);
  };
  return { wait, reached, release };
}
