/** The idempotency key of one write, shared by all attempts at it. */
export class WriteKey {
  readonly #isChosen: boolean;
  #text: string | undefined;
  /** The attempts that are under way, have written, or may have. */
  #attempts = 0;

  /** Without a key of the application's, it is a retry key, which counts towards no limit. */
  constructor(chosen?: string) {
    this.#isChosen = chosen !== undefined;
    this.#text = chosen;
  }

  /** The key of the last attempt. */
  get text(): string {
    return this.#text ?? "";
  }

  /** Begin an attempt, and return its key. The cluster must have reached `commitTs`. */
  begin(commitTs: string): string {
    this.#attempts++;
    this.#text ??= `statehouse-retry:${commitTs}:${crypto.randomUUID()}`;
    return this.#text;
  }

  /** Record that an attempt has ended, and certainly wrote nothing. */
  wroteNothing(): void {
    this.#attempts--;
  }

  /** Have the next attempt use a new key, if that cannot double the write. */
  renew(): boolean {
    if (this.#isChosen || this.#attempts > 0) return false;
    this.#text = undefined;
    return true;
  }
}
