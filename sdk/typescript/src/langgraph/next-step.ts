/**
 * Keeps the next step's edits out of a checkpoint.
 *
 * LangGraph gives `put` the run's live objects, and goes on while it saves. The next step may then
 * edit them in place. So while that step can be running, only a new version says that a channel has
 * changed, as in PostgresSaver. Otherwise the values are compared.
 */
import type { RunnableConfig } from "@langchain/core/runnables";
import {
  type ChannelVersions,
  type Checkpoint,
  type CheckpointMetadata,
  TASKS,
} from "@langchain/langgraph-checkpoint";
import { durabilityOf, runOf } from "./provenance.js";

/** Return the channels that must keep their parent's value. */
export function keptChannels(
  config: RunnableConfig,
  checkpoint: Checkpoint,
  { source }: CheckpointMetadata,
  newVersions: ChannelVersions,
): string[] {
  if (!runOf(config) || source === "update") return [];
  // Even under "sync", LangGraph does not wait for a run's first checkpoint.
  if (source === "loop" && (durabilityOf(config) === "sync" || endsRun(checkpoint))) return [];
  return Object.keys(checkpoint.channel_values).filter(
    (name) => Object.hasOwn(checkpoint.channel_versions, name) && !Object.hasOwn(newVersions, name),
  );
}

/** Return whether a step is known to have triggered no node. */
function endsRun({ channel_values, versions_seen }: Checkpoint): boolean {
  // Only a `StateGraph` has this node. In any other graph, any channel may be a trigger.
  if (!("__start__" in versions_seen)) return false;
  return !Object.entries(channel_values).some(([name, value]) => isTrigger(name, value));
}

function isTrigger(channel: string, value: unknown): boolean {
  if (channel === TASKS) return Array.isArray(value) && value.flat().length > 0;
  if (!channel.startsWith("join:")) return channel.startsWith("branch:to:");
  // A join has the nodes that have arrived. That of a deferred node has a flag beside their list.
  const arrived = Array.isArray(value)
    ? value.flat().filter((name) => typeof name === "string")
    : [];
  // The channel's name lists all that it waits for, in another order.
  return arrived.join("+").length === channel.split(":")[1]?.length;
}
