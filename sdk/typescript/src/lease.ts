/** A lock that is held while a function runs. */
import { StatehouseError } from "./errors.js";
import type { RequestOf, Transport } from "./transport.js";

const TTL_S = 30;
const RENEWAL_MS = (1000 * TTL_S) / 3;

export async function withLease<Result>(
  transport: Transport,
  agentId: string,
  name: string,
  run: () => Result | Promise<Result>,
): Promise<Result> {
  const commit = (operation: RequestOf<"commit">["operations"][number]) =>
    transport.call("commit", { operations: [operation] });
  const names = { agent_id: agentId, name };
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
    result = await run();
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
