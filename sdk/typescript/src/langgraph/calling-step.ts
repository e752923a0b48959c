/**
 * Finds the graph step that asked for an operation of the store.
 *
 * `runtime.store` is a queue that a background loop passes to `batch`, mixing the operations of
 * parallel tasks. Importing this module hooks that queue's private `enqueueOperation`, which still
 * runs in the task's context.
 */
import type { RunnableConfig } from "@langchain/core/runnables";
import { AsyncLocalStorageProviderSingleton } from "@langchain/core/singletons";
import { AsyncBatchedStore, type Operation } from "@langchain/langgraph-checkpoint";
import type { Schemas } from "../transport.js";
import { labelsOf } from "./labels.js";
import { hasOurSaver, hasSaver, type Run, runOf, type Task, taskOf } from "./provenance.js";

/** The step that is calling the store. Outside a graph, it records nothing. */
export class CallingStep {
  /** Equal for the steps of the same task. */
  readonly id: string | undefined;
  readonly #config: RunnableConfig;
  readonly #recorder: [Run, Task] | undefined;

  constructor(config: RunnableConfig = {}) {
    this.#config = config;
    const [run, task] = [runOf(config), taskOf(config)];
    this.id = task?.id;
    if (run && task) {
      this.#recorder = [run, task];
    } else if (hasOurSaver(config) && config.configurable?.thread_id !== undefined) {
      warn("this version of LangGraph.js does not pass a run's config on to its tasks as expected");
    }
  }

  /** Describe it for a call of the store. A write needs to know whose memories these are. */
  describe(isWrite: boolean): Schemas["StoreStep"] | undefined {
    const { configurable, metadata } = this.#config;
    const thread_id = String(configurable?.thread_id ?? "").toWellFormed();
    if (!thread_id) return undefined;
    const { langgraph_node: node, langgraph_step: step } = metadata ?? {};
    const task = this.#recorder?.[0].describe(this.#recorder[1]) ?? null;
    const is_job = !hasSaver(this.#config);
    return {
      thread_id,
      node: typeof node === "string" ? node.toWellFormed() : null,
      step: Number.isSafeInteger(step) ? (step as number) : null,
      task,
      ...(isWrite && { is_job, run_metadata: labelsOf(this.#config).run_metadata }),
    };
  }

  /** Keep the receipts of a call for the saver. */
  record({ reads, store_writes }: Schemas["StoreBatchResponse"]): void {
    this.#recorder?.[0].add(this.#recorder[1], reads, store_writes);
  }
}

const queuedBy = new WeakMap<Operation, RunnableConfig | undefined>();

function currentConfig(): RunnableConfig | undefined {
  return AsyncLocalStorageProviderSingleton.getRunnableConfig();
}

type Queue = { enqueueOperation?: (operation: Operation, ...rest: unknown[]) => unknown };

const hookedQueues = new WeakSet<Queue>();

function hook(queue: Queue): boolean {
  const enqueue = queue.enqueueOperation;
  if (typeof enqueue !== "function") return false;
  if (hookedQueues.has(queue)) return true;
  hookedQueues.add(queue);
  queue.enqueueOperation = function (operation, ...rest) {
    queuedBy.set(operation, currentConfig());
    return enqueue.call(this, operation, ...rest);
  };
  return true;
}

const isHooked = hook(AsyncBatchedStore.prototype as unknown as Queue);

/** Hook the CommonJS build of the queue too, if the application has loaded it with `require`. */
export function hookCommonJsQueue(): void {
  try {
    // Not named `require`, which the CommonJS build needs for `import.meta.url`.
    const load = process.getBuiltinModule("node:module").createRequire(import.meta.url);
    const loaded = load.cache[load.resolve("@langchain/langgraph-checkpoint")];
    if (loaded) hook(loaded.exports.AsyncBatchedStore.prototype);
  } catch {
    // A bundle or an edge runtime has only one build. Otherwise, `callingSteps` warns.
  }
}

/** Return whether an operation came through `runtime.store`, rather than from a direct call. */
export function isQueued(operation: Operation): boolean {
  return queuedBy.has(operation);
}

/** Return the step of each operation. `batch` must call this before its first `await`. */
export function callingSteps(operations: readonly Operation[]): CallingStep[] {
  if (!isHooked) {
    warn("this version of @langchain/langgraph-checkpoint has an unknown store queue");
  } else if (!operations.every(isQueued) && new Error().stack?.includes("processBatchQueue")) {
    warn(
      "LangGraph uses another copy of @langchain/langgraph-checkpoint; run `npm dedupe`, and " +
        "load LangGraph before you create the store",
    );
  }
  const direct = currentConfig();
  return operations.map((op) => new CallingStep(isQueued(op) ? queuedBy.get(op) : direct));
}

const warnings = new Set<string>();

function warn(cause: string): void {
  if (warnings.has(cause)) return;
  warnings.add(cause);
  console.warn(
    `Statehouse cannot tell which step uses the store, because ${cause}. Items are still stored, ` +
      "but `explain` and `impact` will miss their readers and writers.",
  );
}
