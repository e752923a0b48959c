/**
 * Holds the store reads of running tasks, until the saver commits them with each task's result.
 *
 * The gateway keeps nothing between calls: the store's call returns receipts, and the saver's calls
 * carry them back. Meanwhile they belong to a `Run`, which only that run's config refers to. So no
 * other run can take them, and those of an abandoned run are garbage collected with it.
 *
 * Which commit records what is the same as in the Python integration's `step_inputs.py`.
 */
import type { RunnableConfig } from "@langchain/core/runnables";
import { ERROR, type PendingWrite, WRITES_IDX_MAP } from "@langchain/langgraph-checkpoint";
import type { Schemas } from "../transport.js";

type Receipt = Schemas["Receipt"];
type Link = Schemas["ThreadLink"];
type Position = Schemas["ThreadPosition"];
type Location = Schemas["SaverLocation"];

/** The provenance of one commit of a thread. */
export type Inputs = Required<Omit<Schemas["StepInputs"], "cluster_id">>;

/** One more than a commit can hold, so that it is marked as truncated. */
const ENTRIES_MAX = 1025;
const WRITES_MAX = 100;

/** A task that is running. */
export class Task {
  /** The checkpoint that its graph and each enclosing graph are at, by checkpoint namespace. */
  readonly checkpoints: ReadonlyMap<string, string>;
  /** The graph whose checkpoints store its result. */
  readonly graph: string;

  /**
   * @param id LangGraph's id for it. Retries and resumed attempts have the same one.
   * @param path The nodes that lead to it, as `node:taskId|node:taskId`.
   */
  constructor(
    readonly id: string,
    readonly path: string,
    checkpointMap: Record<string, string>,
  ) {
    // A function's `task()` has its own namespace, but is stored with its caller's checkpoint.
    const outermostFirst = Object.entries(checkpointMap).sort(([a], [b]) => a.length - b.length);
    const graphs = outermostFirst.filter(
      ([, id], index) => outermostFirst.findIndex(([, other]) => other === id) === index,
    );
    this.checkpoints = new Map(graphs);
    this.graph = graphs.at(-1)?.[0] ?? "";
  }

  /** Return the id of this task or of its enclosing task in a graph, or "" if it is unknown. */
  idIn(graph: string): string {
    return graph === this.graph ? this.id : this.nodeIdIn(graph);
  }

  /** Like `idIn`, but for a function's `task()`, return the id of the node that called it. */
  nodeIdIn(graph: string): string {
    if (!this.path.startsWith(graph)) return "";
    return /^\|?[^|:]*:([^|]*)/.exec(this.path.slice(graph.length))?.[1] ?? "";
  }

  startedBefore(graph: string, checkpointId: string | undefined): boolean {
    const startedFrom = this.checkpoints.get(graph);
    // Checkpoint ids sort by time.
    return startedFrom !== undefined && checkpointId !== undefined && startedFrom < checkpointId;
  }
}

/** Versions that were read, each with its first receipt and its best rank in a search. */
class Reads {
  readonly #receipts = new Map<string, Receipt>();

  add(receipts: Iterable<Receipt>): void {
    for (const receipt of receipts) {
      const { namespace, agent_id, key, version, rank } = receipt;
      const name = JSON.stringify([namespace, agent_id, key, version]);
      const first = this.#receipts.get(name);
      if (!first) {
        if (this.#receipts.size < ENTRIES_MAX) this.#receipts.set(name, receipt);
      } else if (rank && (!first.rank || rank < first.rank)) {
        this.#receipts.set(name, { ...first, rank });
      }
    }
  }

  list(): Receipt[] {
    return [...this.#receipts.values()];
  }
}

interface PendingTask {
  readonly task: Task;
  /** The graphs, among its own and the enclosing ones, that have not committed it yet. */
  graphs: string[];
  reads: Reads;
  writes: number[];
  /** Once a subgraph has committed the reads: that commit. */
  storedUnder?: Link;
}

/** One invocation of a graph, with its subgraphs. */
export class Run {
  /** Whether its thread is known to have a checkpoint, which has recorded the thread's user. */
  hasCheckpoint = false;
  readonly #pending = new Map<string, PendingTask>();
  /** The reads of work that outlived its task. Only that work's own writes record them. */
  readonly #backgroundReads = new Map<string, Reads>();
  /** The checkpoints whose tasks may have inputs. */
  readonly #checkpointsWithInputs = new Set<string>();
  readonly #completedTasks = new Set<string>();
  /** By graph, the tasks that failed or were interrupted since it was last loaded. */
  readonly #stoppedTasks = new Map<string, Set<string>>();
  readonly #latestCheckpoints = new Map<string, string>();

  /**
   * @param position Sent with each write, which then fails if the thread was deleted since.
   * @param caller The run that started it, if it is a subagent with a thread of its own.
   */
  constructor(
    readonly threadId: string,
    readonly saver: Location,
    public position: Position | null,
    readonly caller?: Run,
  ) {}

  /** The fields by which a write fails if the run's thread is gone, or a caller's was erased. */
  fences(): { position: Position | null; sources?: Schemas["RunSources"] } {
    const callers: Schemas["CallerPosition"][] = [];
    for (let run = this.caller; run; run = run.caller) {
      const { saver, threadId: thread_id, position } = run;
      if (position) callers.push({ namespace: saver.namespace, thread_id, position });
    }
    return { position: this.position, ...(callers.length > 0 && { sources: { callers } }) };
  }

  /**
   * Whether a task has returned, failed or been interrupted, so that the caller is work that it left
   * running. LangChain.js has no callbacks for a whole process, so the saver's calls tell us.
   */
  hasReturned(task: Task): boolean {
    return [...task.checkpoints.keys()].some(
      (graph) =>
        this.#completedTasks.has(task.idIn(graph)) ||
        this.#stoppedTasks.get(graph)?.has(task.nodeIdIn(graph)) ||
        task.startedBefore(graph, this.#latestCheckpoints.get(graph)),
    );
  }

  /** Describe a task for a call of the store. */
  describe(task: Task): Schemas["StoreTask"] {
    const { id, path, checkpoints } = task;
    const has_returned = this.hasReturned(task);
    // The task's commit must link to its checkpoint even if it does not wait for this call.
    if (!has_returned) this.#pendingOf(task);
    const reads = (has_returned && this.#backgroundReads.get(id)?.list()) || [];
    const { saver } = this;
    const ids = Object.fromEntries(checkpoints);
    return { saver, id, path, checkpoints: ids, has_returned, reads, ...this.fences() };
  }

  /** Note what a task has read from the store, and the commits of its writes. */
  add(task: Task, reads: Receipt[], writes: number[]): void {
    if (this.hasReturned(task)) {
      const background = this.#backgroundReads.get(task.id) ?? new Reads();
      this.#backgroundReads.set(task.id, background);
      background.add(reads);
      return;
    }
    const pending = this.#pendingOf(task);
    pending.reads.add(reads);
    pending.writes = [...pending.writes, ...writes].slice(-WRITES_MAX);
  }

  /** Note that a graph starts. If its node is being retried, its stopped tasks run again. */
  start(graph: string): void {
    this.#stoppedTasks.delete(graph);
  }

  /** Note that tasks of a checkpoint have already run, perhaps in another process. */
  resume(checkpointId: string): void {
    this.#checkpointsWithInputs.add(checkpointId);
  }

  /** Remove and return the inputs of a task, and of the subgraphs that it ran. */
  takeForTask(graph: string, checkpointId: string, taskId: string, channels: string[]): Inputs {
    if (
      !channels.includes(ERROR) &&
      channels.some((channel) => !Object.hasOwn(WRITES_IDX_MAP, channel))
    ) {
      this.#completedTasks.add(taskId);
    } else {
      this.#stoppedTasks.set(
        graph,
        (this.#stoppedTasks.get(graph) ?? new Set<string>()).add(taskId),
      );
    }
    const commit = { ...link("writes", graph, checkpointId), task_id: taskId };
    const [inputs, first] = this.#take(graph, commit, (task) => task.idIn(graph) === taskId);
    // A subgraph's first checkpoint has no link to the enclosing graph's conversation.
    for (const [outer, id] of first?.checkpoints ?? []) {
      if (outer.length < graph.length) inputs.links.unshift(link("checkpoint", outer, id));
    }
    if (first) inputs.links.unshift(link("checkpoint", graph, checkpointId));
    return inputs;
  }

  /** Remove and return the inputs of earlier tasks that got no commit of their own. */
  takeForCheckpoint(graph: string, checkpointId: string, parentId: string | undefined): Inputs {
    this.#latestCheckpoints.set(graph, checkpointId);
    const commit = link("checkpoint", graph, checkpointId);
    const [inputs] = this.#take(graph, commit, (task) => task.startedBefore(graph, checkpointId));
    if (parentId !== undefined && this.#checkpointsWithInputs.delete(parentId)) {
      inputs.links.unshift(link("writes", graph, parentId));
    }
    return inputs;
  }

  #pendingOf(task: Task): PendingTask {
    const pending = this.#pending.get(task.id) ?? {
      task,
      graphs: [],
      reads: new Reads(),
      writes: [],
    };
    this.#pending.set(task.id, pending);
    pending.graphs = [...task.checkpoints.keys()];
    for (const id of task.checkpoints.values()) this.#checkpointsWithInputs.add(id);
    return pending;
  }

  /** Collect the inputs of a commit, and return them with the first task that it covers. */
  #take(graph: string, commit: Link, covers: (task: Task) => boolean): [Inputs, Task | undefined] {
    const covered = [...this.#pending.values()].filter(
      ({ task, graphs }) => graphs.includes(graph) && covers(task),
    );
    const reads = new Reads();
    const store_writes = covered.flatMap(({ writes }) => writes).slice(-WRITES_MAX);
    const links = [...new Set(covered.flatMap(({ storedUnder }) => storedUnder ?? []))];
    for (const pending of covered) {
      reads.add(pending.reads.list());
      // The enclosing graphs link to this commit.
      const graphs = pending.graphs.filter((outer) => outer.length < graph.length);
      const { task } = pending;
      const rest = { task, graphs, reads: new Reads(), writes: [], storedUnder: commit };
      if (graphs.length > 0) this.#pending.set(task.id, rest);
      else this.#pending.delete(task.id);
    }
    return [{ reads: reads.list(), store_writes, links }, covered[0]?.task];
  }
}

function link(to: Link["to"], graph: string, checkpointId: string): Link {
  return { to, checkpoint_ns: graph, checkpoint_id: checkpointId };
}

// -- Finding a run ------------------------------------------------------------------------------

/** A symbol is copied with the rest of a config, but never serialized. Both builds share it. */
const RUN = Symbol.for("statehouse.run");
type Carrier = { [RUN]?: Run } | undefined;

const savers = new WeakSet<object>();

/** Return the run that a config of LangGraph belongs to, if our saver stores its thread. */
export function runOf({ configurable, metadata }: RunnableConfig): Run | undefined {
  const run = (configurable as Carrier)?.[RUN] ?? (metadata as Carrier)?.[RUN];
  return run?.threadId === String(configurable?.thread_id) ? run : undefined;
}

/**
 * Called by the saver for every checkpoint that it loads. Each graph and subgraph begins so.
 *
 * LangGraph gives a run no identity that both its tools and its saver can see. So this adds one to
 * the run's own copy of the config, from which those of its tasks and checkpoints are made.
 */
export function beginRun(
  saver: object,
  location: Location,
  position: Position | null,
  config: RunnableConfig,
): Run | undefined {
  savers.add(saver);
  const { configurable } = config;
  // Only a running graph has a stream writer. Any other config belongs to the application.
  if (!configurable || !("writer" in config)) return undefined;
  const isNested = "__pregel_read" in configurable;
  const threadId = String(configurable.thread_id);
  const run =
    (isNested && runOf(config)) ||
    new Run(threadId, location, position, isNested ? callerOf(configurable, location) : undefined);
  run.start(configurable.checkpoint_ns ?? "");
  Object.assign(configurable, { [RUN]: run });
  // To replay from a subgraph's checkpoint, LangGraph passes us a copy of `configurable`.
  if (!isNested && configurable.checkpoint_map)
    Object.assign(config.metadata ?? {}, { [RUN]: run });
  return run;
}

/** Return the run whose task is starting a graph in another thread, which inherits its config. */
function callerOf(
  configurable: NonNullable<RunnableConfig["configurable"]>,
  location: Location,
): Run | undefined {
  const caller = (configurable as Carrier)?.[RUN];
  const task = taskOf({ configurable });
  // Commit numbers mean nothing in another cluster.
  if (caller?.saver.cluster_id !== location.cluster_id || !task) return undefined;
  // A worker keeps the context of the task that started it, while it serves other customers.
  return caller.hasReturned(task) ? undefined : caller;
}

/** Return the `durability` that a run, or one that encloses it, was given. */
export function durabilityOf(config: RunnableConfig): unknown {
  return Reflect.get(config, "durability") ?? config.configurable?.__pregel_durability;
}

/** Return the task that a config was made for. Only this module reads LangGraph's private keys. */
export function taskOf({ configurable = {} }: RunnableConfig): Task | undefined {
  const { __pregel_task_id: id, checkpoint_ns = "", checkpoint_map } = configurable;
  return id && checkpoint_map ? new Task(id, checkpoint_ns, checkpoint_map) : undefined;
}

/** Return whether a config belongs to a run that was aborted, cancelled or timed out. */
export function isAborted({ signal, configurable }: RunnableConfig): boolean {
  // A graph that a node invokes without the node's config stops on these, not on its own signal.
  const { externalAbortSignal, timeoutAbortSignal } = configurable?.__pregel_abort_signals ?? {};
  return Boolean(signal?.aborted || externalAbortSignal?.aborted || timeoutAbortSignal?.aborted);
}

/** Return what `putWrites` must send. Call it before the first `await`, to keep LangGraph's order. */
export function inputsOfTask(config: RunnableConfig, taskId: string, writes: PendingWrite[]) {
  const channels = writes.map(([channel]) => channel);
  const { checkpoint_ns = "", checkpoint_id } = config.configurable ?? {};
  const run = runOf(config);
  return run && toSend(run, run.takeForTask(checkpoint_ns, checkpoint_id, taskId, channels));
}

/** Return what `put` must send. Call it before the first `await`, too. */
export function inputsOfCheckpoint(config: RunnableConfig, checkpointId: string) {
  const { checkpoint_ns = "", checkpoint_id } = config.configurable ?? {};
  const run = runOf(config);
  return run && toSend(run, run.takeForCheckpoint(checkpoint_ns, checkpointId, checkpoint_id));
}

function toSend({ saver }: Run, inputs: Inputs): Required<Schemas["StepInputs"]> | undefined {
  if (Object.values(inputs).every((list) => list.length === 0)) return undefined;
  return { ...inputs, links: inputs.links.slice(0, ENTRIES_MAX), cluster_id: saver.cluster_id };
}

/** Return whether a task's saver is ours, so that it should have a run. */
export function hasOurSaver(config: RunnableConfig): boolean {
  return savers.has(config.configurable?.__pregel_checkpointer);
}

/** Return whether a config belongs to a graph that has any checkpointer. */
export function hasSaver(config: RunnableConfig): boolean {
  return Boolean(config.configurable?.__pregel_checkpointer);
}
