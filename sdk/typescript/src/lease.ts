/** A lock that is held while a function runs. The node decides who holds it, and no clock here. */
import {
  invalidRequest,
  OutcomeUnknownError,
  StatehouseError,
  UnavailableError,
} from "./errors.js";
import { FencedTransport } from "./fenced-transport.js";
import { checkOptions, type Names } from "./option-names.js";
import { CALL_NAMES, type CallOptions, type HttpTransport, type Transport } from "./transport.js";
import { backoffMs, Cancellation, sleep } from "./waiting.js";

/** The options of `lease`. `signal` and `timeoutMs` apply only to acquiring it. */
export interface LeaseOptions extends CallOptions {
  /** The name that other clients see. Defaults to `"typescript"`. */
  holder?: string | undefined;
  /** It expires this long after its last renewal: from 1 second to 24 hours. Defaults to 30. */
  ttlSeconds?: number | undefined;
  /** How long to wait for another holder. Defaults to 0. */
  waitMs?: number | undefined;
}

/** A fencing token for external services. It increases with each acquisition: `epoch` first. */
export interface LeaseToken {
  epoch: number;
  commitTs: number;
}

export interface HeldLease {
  agentId: string;
  token: LeaseToken;
  /** Aborted, with a `LeaseLost` error, once the lease is lost or was not renewed for its TTL. */
  signal: AbortSignal;
}

const LEASE_NAMES: Names<LeaseOptions> = {
  ...CALL_NAMES,
  holder: true,
  ttlSeconds: true,
  waitMs: true,
};
const RENEWALS_PER_TTL = 3;

export async function withLease<Result>(
  transport: Transport,
  agentId: string,
  name: string,
  options: LeaseOptions,
  run: (lease: HeldLease, fenced: Transport) => Result | Promise<Result>,
): Promise<Result> {
  checkOptions("lease", options, LEASE_NAMES);
  const holding = await acquire(transport, agentId, name, options);
  let result: Result;
  try {
    result = await run({ agentId, token: holding.token, signal: holding.signal }, holding.fenced);
  } catch (error) {
    await holding.release().catch(() => {}); // Do not mask the function's error.
    throw error;
  }
  await holding.release();
  return result;
}

async function acquire(
  transport: Transport,
  agent_id: string,
  name: string,
  { holder = "typescript", ttlSeconds: ttl = 30, waitMs = 0, ...options }: LeaseOptions,
): Promise<Holding> {
  if (!(typeof waitMs === "number" && waitMs >= 0)) {
    throw invalidRequest(`waitMs must be a number of 0 or more, not ${JSON.stringify(waitMs)}`);
  }
  const operations = [{ op: "acquire_lease" as const, agent_id, name, holder, ttl }];
  const deadline = performance.now() + waitMs;
  for (let failures = 0, mayReacquire = true; ; failures++) {
    const sentAt = performance.now();
    try {
      const { commit_ts, epoch } = await transport.call("commit", { operations }, options);
      if (epoch === undefined) throw gatewayTooOld();
      const holding = new Holding(transport, { agent_id, name, token: commit_ts, epoch }, ttl);
      if (await holding.start(sentAt)) return holding;
      // It expired on the way, as behind a silent gateway. The next call goes to another.
      if (!mayReacquire) throw tooSlow();
      mayReacquire = false;
    } catch (error) {
      const refusal = refusalIn(error, "LeaseHeld");
      const remainingMs = deadline - performance.now();
      if (!refusal || remainingMs <= 0) throw refusal ?? error;
      await sleep(Math.min(backoffMs(failures), remainingMs), options.signal);
    }
  }
}

/** What names one acquisition in a request. */
type Acquisition = { agent_id: string; name: string; token: number; epoch: number };

/** One acquisition, from its first renewal to its release. */
class Holding {
  readonly token: LeaseToken;
  readonly signal: AbortSignal;
  readonly fenced: FencedTransport;
  readonly #acquisition: Acquisition;
  readonly #ttlMs: number;
  /** Each attempt gets half of this, so a silent gateway leaves time for others within the TTL. */
  readonly #callOptions: CallOptions;
  readonly #loss: Cancellation;
  readonly #leaveClose: () => void;
  #refusal: StatehouseError | undefined;
  #renewals: ReturnType<typeof setInterval> | undefined;
  #expiry: ReturnType<typeof setTimeout> | undefined;
  #renewedAt = 0;
  #hasStopped = false;

  constructor(transport: Transport, acquisition: Acquisition, ttlSeconds: number) {
    const { token, epoch } = acquisition;
    const outer = transport instanceof FencedTransport ? transport : undefined;
    const unfenced = outer?.unfenced ?? (transport as HttpTransport);
    const header = new URLSearchParams({ ...acquisition, token: `${token}`, epoch: `${epoch}` });
    this.#acquisition = acquisition;
    this.#ttlMs = 1000 * ttlSeconds;
    this.#callOptions = { timeoutMs: Math.min(this.#ttlMs / 2, transport.timeoutMs) };
    this.#loss = new Cancellation(outer?.signal);
    this.token = { epoch, commitTs: token };
    this.signal = this.#loss.signal;
    this.fenced = new FencedTransport(
      unfenced,
      [...(outer?.leases ?? []), `${header}`],
      this.signal,
    );
    this.#leaveClose = transport.beforeClose(() => this.fenced.finishWrites());
  }

  /** Begin to renew it. Return false if it has expired since its request was sent. */
  async start(sentAt: number): Promise<boolean> {
    const intervalMs = this.#ttlMs / RENEWALS_PER_TTL;
    this.#renewals = setInterval(() => this.#renew(), intervalMs);
    const isRenewalDue = performance.now() > sentAt + intervalMs;
    if (isRenewalDue) await this.#renew({});
    if (!this.#refusal) this.#noteRenewal(sentAt);
    else this.#stop();
    return !this.#refusal;
  }

  /** Release it, and throw if it was lost. After any other failure, it expires by itself. */
  async release(): Promise<void> {
    try {
      await this.fenced.finishWrites();
    } finally {
      this.#stop();
    }
    const operations = [{ op: "release_lease" as const, ...this.#acquisition }];
    try {
      if (!this.#refusal)
        await this.fenced.unfenced.call("commit", { operations }, this.#callOptions);
    } catch (error) {
      this.#refusal = refusalIn(error, "LeaseLost") ?? refusalIn(error, "HistoryReplaced");
    }
    if (!this.#refusal) return;
    const message =
      "the lease had expired or been revoked when its function ended. What the function has " +
      "committed stays, so read the state before you repeat its work";
    const error = new StatehouseError("LeaseLost", message, { cause: this.#refusal });
    this.#loss.abort(error);
    throw error;
  }

  async #renew(options = this.#callOptions): Promise<void> {
    const operations = [{ op: "renew_lease" as const, ...this.#acquisition }];
    const sentAt = performance.now();
    try {
      await this.fenced.unfenced.call("commit", { operations }, options, null);
      this.#noteRenewal(sentAt);
    } catch (error) {
      const refusal = refusalIn(error, "LeaseLost");
      // The next renewal makes up for any other failure. A late one may have met our own release.
      if (!refusal || this.#hasStopped) return;
      this.#refusal = refusal;
      this.#loss.abort(refusal);
      clearInterval(this.#renewals);
    }
  }

  /** Put off the signal. Renewals go on after it too, because a lease can outlast an outage. */
  #noteRenewal(sentAt: number): void {
    if (this.#hasStopped || sentAt < this.#renewedAt) return;
    this.#renewedAt = sentAt;
    const message = `the lease was not renewed for ${this.#ttlMs / 1000} s, and may have expired`;
    const expire = () => this.#loss.abort(new StatehouseError("LeaseLost", message));
    clearTimeout(this.#expiry);
    this.#expiry = setTimeout(expire, Math.max(sentAt + this.#ttlMs - performance.now(), 0));
  }

  #stop(): void {
    this.#hasStopped = true;
    clearInterval(this.#renewals);
    clearTimeout(this.#expiry);
    this.#loss.release();
    this.#leaveClose();
  }
}

/** Return the refusal with this reason, also if it followed an attempt that got no response. */
function refusalIn(error: unknown, reason: string): StatehouseError | undefined {
  const last = error instanceof OutcomeUnknownError ? error.cause : error;
  return last instanceof StatehouseError && last.reason === reason ? last : undefined;
}

function gatewayTooOld(): StatehouseError {
  const problem = "this gateway is too old to fence writes; upgrade it";
  const outcome = "The function did not run, and the lease expires by itself";
  return new StatehouseError("UpgradeNeeded", `${problem}. ${outcome}`);
}

function tooSlow(): StatehouseError {
  const problem = "the lease expired before the gateway's response arrived; raise ttlSeconds";
  return new UnavailableError("DeadlineExceeded", `${problem}. The function did not run`);
}
