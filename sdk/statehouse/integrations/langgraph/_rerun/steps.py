"""`rerun_steps`: tests a changed graph against the steps that its threads have recorded.

1. `loading` finds the attempts of the named nodes (`recorded`), and loads their checkpoints.
2. `step_run` runs each in a copy of the graph whose gates admit only that task. The copy has a
   saver (`isolation`) and a store (`memories`, `past_store`) of its own, which keep its writes.
3. `outcome` puts the old and the new writes in one form, and `results` compares and prints them.

The options, the calls of clients, effects and concurrency are those of `Statehouse.rerun`.
"""

import warnings
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from statehouse import InvalidRequestError
from statehouse._shared.threads import in_thread
from statehouse._toolkit.reruns import AsyncOverlap, Overlap, new_backtest, warn_of_unread
from statehouse.integrations.langgraph._rerun.graphs import tested_graphs
from statehouse.integrations.langgraph._rerun.loading import Loader, refusing, selection_of
from statehouse.integrations.langgraph._rerun.memories import label_of, replacements_in
from statehouse.integrations.langgraph._rerun.results import StepRerun, StepReruns, gravest_first
from statehouse.integrations.langgraph._rerun.step_run import Setup, StepRun, settings_in
from statehouse.integrations.langgraph._runtime.contract import check_gates
from statehouse.integrations.langgraph._saver.saver import StatehouseSaver

Settings = Mapping[str, Any] | Callable[[StepRerun], Mapping[str, Any]] | None
Progress = Callable[[int, int], object] | None


def rerun_steps(
    graph: Any,
    threads: Iterable[Any],
    *,
    nodes: Iterable[str],
    follow: Iterable[str] = (),
    replace: Mapping[Any, Any] | None = None,
    config: Settings = None,
    context: Any = None,
    live: Iterable[str] = (),
    concurrency: int = 1,
    progress: Progress = None,
) -> StepReruns:
    """Run past steps again with this graph's code, each on the state and memories that it had.

    Only the named nodes run, with their conditional edges, and nothing is written to Statehouse.
    They really call their models.

    Args:
        graph: A compiled graph with a `StatehouseSaver`.
        threads: Thread ids, the threads of `find_threads` or of a trace, or the readers of
            `impact`. Of a reader, only the step that read is run.
        nodes: The nodes to run, such as `["model"]`, or `["research|model"]` in a subgraph.
        follow: The nodes that may go on from a step's new result, as a model after a retrieval.
            What they do counts as part of that step. They cannot enter or leave a subgraph.
        replace: A new value, or `ABSENT`, for some memories. Each is named by its namespace and
            key, as in `(("memories", "u1"), "address")`, or by its `agent_id` and `key`.
        config: Values for `configurable` besides the stored ones, which are strings and numbers.
            Or a function that returns them, given a `StepRerun` with its thread and `config`.
        context: The run's `context=`, which is never stored. Or such a function that returns it.
        live: The nodes whose tools, and the names of the effects that, are safe to repeat.
        concurrency: How many steps may run at once, in threads.
        progress: Called with the number of finished steps and of all steps. That is an estimate
            until all threads are read.

    Returns:
        A result for each attempt of a task, and a refused one for each thread that lacks steps.

    Raises:
        InvalidRequestError: A node does not exist, runs tools or a subgraph, or has no step in
            these threads. Or the graph has a `context_schema`, and `context` is missing.
        StatehouseError: The installed version of LangGraph is not supported.
        UnavailableError: The cluster did not answer.
    """
    check_gates()
    plan = _Plan(
        graph, threads, nodes, follow, replace, config, context, live, concurrency, progress
    )
    run_inline = plan.setup.saver._clients.run  # noqa: SLF001
    with Overlap(plan.backtest) as runs:
        while batch := run_inline(plan.loader.next_batch):
            for result, run in batch:
                runs.start(_invoke, result, run)
    return plan.finish()


async def arerun_steps(
    graph: Any,
    threads: Iterable[Any],
    *,
    nodes: Iterable[str],
    follow: Iterable[str] = (),
    replace: Mapping[Any, Any] | None = None,
    config: Settings = None,
    context: Any = None,
    live: Iterable[str] = (),
    concurrency: int = 1,
    progress: Progress = None,
) -> StepReruns:
    """The asyncio version of `rerun_steps`, which runs the graph with `ainvoke`."""
    await in_thread(check_gates)
    plan = _Plan(
        graph, threads, nodes, follow, replace, config, context, live, concurrency, progress
    )
    client = plan.setup.saver._clients.aio  # noqa: SLF001
    async with AsyncOverlap(plan.backtest) as runs:
        while batch := await plan.loader.next_batch(client):
            for result, run in batch:
                await runs.start(_ainvoke, result, run)
    return plan.finish()


def _invoke(result: StepRerun, run: StepRun | None) -> None:
    if run is not None:
        with refusing(result):
            run.invoke()


async def _ainvoke(result: StepRerun, run: StepRun | None) -> None:
    if run is not None:
        with refusing(result):
            await run.ainvoke()


class _Plan:
    """Checks the arguments before any node runs, and the results for what was named in vain."""

    def __init__(
        self,
        graph: Any,
        threads: Iterable[Any],
        nodes: Iterable[str],
        follow: Iterable[str],
        replace: Mapping[Any, Any] | None,
        config: Settings,
        context: Any,
        live: Iterable[str],
        concurrency: int,
        progress: Progress,
    ) -> None:
        saver = getattr(graph, "checkpointer", None)
        if not isinstance(saver, StatehouseSaver):
            raise InvalidRequestError("pass a graph that is compiled with a StatehouseSaver")
        if not callable(config):
            config = settings_in(config)
        if graph.context_schema is not None and context is None:
            raise InvalidRequestError(
                "the graph has a context_schema, and a run's context is not stored. Nothing was"
                " run; pass context=, or a function that returns it for a step"
            )
        self._nodes, follow, live = map(_names, ("nodes", "follow", "live"), (nodes, follow, live))
        if not self._nodes:
            raise InvalidRequestError('nodes is empty; name those to run, such as ["model"]')
        graphs = tested_graphs(graph, sorted(self._nodes | follow), live)
        _check_follow(self._nodes, follow)
        replaced = replacements_in(replace)
        self.setup = Setup(saver, graph.store, graphs, follow, live, replaced, config, context)
        client = saver.client
        self.backtest = new_backtest(client, live=live, concurrency=concurrency, progress=progress)
        selection = selection_of(threads, client.namespace)
        self.loader = Loader(self.setup, self.backtest, selection, self._nodes)

    def finish(self) -> StepReruns:
        results, seen = self.loader.results, self.loader.nodes_seen
        if not results and not seen:  # A test of the counts would pass.
            warnings.warn("no thread with a step was given, so nothing was tested", stacklevel=3)
        if seen and (missing := self._nodes - seen):
            problem = (
                f"these threads have no step of {', '.join(sorted(missing))}, but only of"
                f" {', '.join(sorted(seen))}; a new or renamed node cannot be rerun"
            )
            if missing == self._nodes:  # An empty list would look like "nothing changes".
                raise InvalidRequestError(problem)
            warnings.warn(problem, stacklevel=3)
        if ran := [result for result in results if result.error is None]:
            self._mark_unused(ran)
        return gravest_first(results)

    def _mark_unused(self, results: list[StepRerun]) -> None:
        """What was to be tried has not been, so no step may look unchanged."""
        setup = self.setup
        unread = sorted(map(label_of, setup.replaced.keys() - setup.used))
        warn_of_unread(unread, stacklevel=4)
        doubts = [f"no step has read the replaced {name}" for name in unread]
        if setup.follow and not setup.followed:
            doubts.append("no step led to a node in follow; name the nodes between them too")
        for result in results:
            result.approximate += tuple(doubts)


def _check_follow(nodes: frozenset[str], follow: frozenset[str]) -> None:
    subgraphs = {name.rpartition("|")[0] for name in nodes}
    if outside := sorted(name for name in follow if name.rpartition("|")[0] not in subgraphs):
        raise InvalidRequestError(
            f"follow cannot enter or leave a subgraph, so no step leads to {', '.join(outside)}."
            " Nothing was run; name only the nodes in the same graph as one in nodes"
        )


def _names(option: str, names: Iterable[str]) -> frozenset[str]:
    is_list = isinstance(names, Iterable) and not isinstance(names, str | bytes)
    listed: list[Any] = list(names) if is_list else [None]
    if not all(isinstance(name, str) for name in listed):
        raise InvalidRequestError(f'{option} is {names!r:.60}; pass a list, such as ["model"]')
    return frozenset(listed)
