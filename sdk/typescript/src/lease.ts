/** A lock that is held while a function runs. */
import type { Statehouse } from "./client.js";
import { StatehouseError } from "./errors.js";
import type { RequestOf } from "./transport.js";

const TTL_S = 30;
const RENEWAL_MS = (1000 * TTL_S) / 3;

/** A lease that `Statehouse.lease` holds. */
export interface Lease {
  client: Statehouse;
  agentId: string;
}

export async function withLease<Result>(
  lease: Lease,
  name: string,
  run: (lease: Lease) => Result | Promise<Result>,
): Promise<Result> {
  const commit = (operation: RequestOf<"commit">["operations"][number]) =>
    lease.client.transport.call("commit", { operations: [operation] });
  const names = { agent_id: lease.agentId, name };
  const acquired = await commit({
    op: "acquire_lease",
    ...names,
    holder: "typescript",
    ttl: TTL_S,
  });
  const held = { ...names, token: acquired.commit_ts };
  // The next renewal makes up for one that fails, and the release reports a loss.
  const renew = () => commit({ op: "renew_lease", ...held }).catch(() => {});
  const renewals = setInterval(renew, RENEWAL_MS);
  const release = () => {
    clearInterval(renewals);
    return commit({ op: "release_lease", ...held });
  };

  let result: Result;
  try {
    result = await run(lease);
  } catch (error) {
    await release().catch(() => {}); // Do not mask the function's error.
    throw error;
  }
  await release().catch(throwIfLost);
  return result;
}

/** After any other failure of a release, the lease expires by itself. */
function throwIfLost(error: unknown): void {
  if (error instanceof StatehouseError && error.reason === "LeaseLost") {
    const message =
      "the lease had expired or been revoked when its function ended. What the function has " +
      "committed stays, so read the state before you repeat its work";
    throw new StatehouseError("LeaseLost", message, { cause: error });
  }
}
