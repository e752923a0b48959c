/** Notices a missing `await`, which would commit only a part of a transaction or a chat step. */
import { invalidRequest } from "./errors.js";
import { nextTurn } from "./waiting.js";

/** Tracks whether the application had finished with a transaction or a step when that ended. */
export class Completion {
  readonly #subject: "transaction" | "step";
  #openReads = 0;
  #wasUsed = false;
  #wasUsedLate = false;
  /** Set at the end. It is decided once, because a step's commit can be repeated. */
  #isComplete: Promise<boolean> | undefined;

  constructor(subject: "transaction" | "step") {
    this.#subject = subject;
  }

  get hasEnded(): boolean {
    return this.#isComplete !== undefined;
  }

  /** Throw if it has ended. Call this for every read and write. */
  use(): void {
    this.#wasUsed = true;
    if (!this.hasEnded) return;
    this.#wasUsedLate = true;
    throw invalidRequest(
      `the ${this.#subject} has ended; await everything that uses it before it commits, or begin ` +
        "a new one",
    );
  }

  /** Run a read, which is open until it has returned. */
  async read<Result>(read: () => Promise<Result>): Promise<Result> {
    this.use();
    this.#openReads++;
    try {
      return await read();
    } finally {
      this.#openReads--;
    }
  }

  /** Refuse all further use. */
  end(): void {
    this.#isComplete ??= this.#decide();
  }

  /** End it, and throw if the application was still using it. */
  async confirm(): Promise<void> {
    this.end();
    if (await this.#isComplete) return;
    throw invalidRequest(
      `the ${this.#subject} ended with a read or a write still under way, so nothing was written. ` +
        "An `await` is probably missing: on a read, on a helper that reads, or in `forEach(async …)`",
    );
  }

  async #decide(): Promise<boolean> {
    if (this.#openReads > 0) return false;
    // A read may have just returned to a helper that has yet to write.
    if (this.#wasUsed) await nextTurn();
    return !this.#wasUsedLate;
  }
}
