/** The part of the `text/event-stream` format that the gateway uses. */

/** One message. A field that it lacks is undefined. */
export type ServerSentEvent = Partial<Record<"id" | "event" | "data", string>>;

/** Splits a stream into messages. An incomplete one is never returned. */
export class EventParser {
  readonly #decoder = new TextDecoder();
  #partialLine = "";
  #message: ServerSentEvent = {};

  /** Return the messages that these bytes complete. */
  push(bytes: Uint8Array): ServerSentEvent[] {
    const lines = this.#decoder.decode(bytes, { stream: true }).split("\n");
    lines[0] = this.#partialLine + lines[0];
    this.#partialLine = lines.pop() as string;
    const messages: ServerSentEvent[] = [];
    for (const line of lines) {
      const [prefix, field] = /^(id|event|data): ?/.exec(line) ?? [];
      if (prefix) this.#message[field as keyof ServerSentEvent] = line.slice(prefix.length);
      if (line === "") {
        messages.push(this.#message);
        this.#message = {};
      }
    }
    return messages;
  }
}
