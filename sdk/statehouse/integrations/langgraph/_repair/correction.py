"""Corrects a text in the current state of threads, through the application's graph.

A correction is one more checkpoint, so history keeps what was really said. It is written by a node
that only a copy of the graph has, and that has no edges: the state's reducers run, but no node or
router of the application does, and nothing is triggered.
See docs/design/integrations.md#correcting-a-thread.
"""

import copy
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from operator import itemgetter
from typing import Any, Final, Literal, Protocol

from langgraph.channels import BaseChannel
from langgraph.pregel import NodeBuilder, Pregel
from langgraph.types import Overwrite, StateSnapshot

from statehouse import InvalidRequestError, PermissionDeniedError, StaleOwnerError, conversations
from statehouse._toolkit.both_clients import raising_abort_cause
from statehouse._toolkit.views import inline_view, run_inline
from statehouse.conversations._text.wording import Wording, replace_text
from statehouse.conversations._threads.reading import read_page
from statehouse.errors import LostValueError, TrimmedError
from statehouse.integrations.langgraph._format.layout import SENDS
from statehouse.integrations.langgraph._format.thread_ids import thread_agent
from statehouse.integrations.langgraph._repair import state_text
from statehouse.integrations.langgraph._runtime.context import config_with_saver
from statehouse.integrations.langgraph._saver.saver import StatehouseSaver
from statehouse.integrations.langgraph._saver.writing.amendment import ThreadChangedError

_NODE: Final = "statehouse_correction"
_REMOVED: Final = "[removed]"


@dataclass(frozen=True, slots=True)
class ThreadCorrection:
    """What `correct_threads` did to one thread.

    Attributes:
        thread_id: The thread.
        status: `corrected`, or `unchanged` if it did not have the text: in both cases a final read
            found none. `incomplete` if the text remains. `skipped` if it must be tried again.
        reason: Why it was skipped.
        remaining: The state's fields that still have the text, as `field` or `subgraph/field`.
    """

    thread_id: str
    status: Literal["corrected", "unchanged", "incomplete", "skipped"]
    reason: str = ""
    remaining: tuple[str, ...] = ()


class _Rewriter(Protocol):
    def is_in(self, value: Any) -> bool: ...
    def corrected(self, value: Any) -> Any: ...


class RepairPlan(Protocol):
    """The part of a `statehouse.provenance.RepairPlan` that is needed here, one layer below it."""

    @property
    def rewriter(self) -> _Rewriter:
        """Finds and corrects the wrong sentences."""


Progress = Callable[[ThreadCorrection], object]


def correct_threads(
    graph: Pregel[Any, Any, Any, Any],
    thread_ids: Iterable[str],
    replacements: RepairPlan | Mapping[str, str],
    *,
    on_progress: Progress | None = None,
) -> list[ThreadCorrection]:
    """Replace a wrong text in the current state of threads, so that models no longer see it.

    It corrects the strings of messages of any role, tool calls, summaries and other
    fields, also in subgraphs that have `checkpointer=True`. It skips a thread that is running,
    claimed, unfinished or waiting for a human. It is safe to call again.

    A checkpoint does not name its graph, so pass each thread with its own. Another graph is noticed
    only if it lacks a field that the thread has; that thread is skipped too.

    Args:
        graph: The compiled graph or entrypoint that runs these threads, with a `StatehouseSaver`.
        thread_ids: The threads.
        replacements: A repair's plan, to change the same sentences in the same way, by the trace's
            verdicts. Or the right words for each of some wrong ones.
        on_progress: Called with each thread's result.

    Returns:
        One result per thread, in order.

    Raises:
        InvalidRequestError: The graph has another checkpointer, or an argument is invalid.
    """
    corrector = _Corrector(graph, replacements, is_async=False)
    return run_inline(corrector.correct_all(thread_ids, on_progress))


async def acorrect_threads(
    graph: Pregel[Any, Any, Any, Any],
    thread_ids: Iterable[str],
    replacements: RepairPlan | Mapping[str, str],
    *,
    on_progress: Progress | None = None,
) -> list[ThreadCorrection]:
    """The asyncio version of `correct_threads`."""
    return await _Corrector(graph, replacements, is_async=True).correct_all(thread_ids, on_progress)


class _SkippedError(Exception):
    """The thread cannot be corrected now. The message says why."""


class _Corrector:
    def __init__(
        self, graph: Any, replacements: RepairPlan | Mapping[str, str], *, is_async: bool
    ) -> None:
        saver = getattr(graph, "checkpointer", None)
        if not isinstance(saver, StatehouseSaver):
            raise InvalidRequestError(
                "pass a graph that was compiled with a StatehouseSaver; nothing was written"
            )
        self._graph, self._saver, self._is_async = graph, saver, is_async
        self._has_text: Callable[[Any], bool]
        self._corrected: Callable[[str], str]
        if not isinstance(replacements, Mapping):
            if not hasattr(replacements, "rewriter"):
                raise InvalidRequestError(
                    "pass a repair's plan, or a dict of wrong and right words; nothing was written"
                )
            self._has_text = replacements.rewriter.is_in
            self._corrected = partial(_corrected_by_plan, replacements)
        else:
            replace_text("", replacements)  # Rejects invalid ones before anything is written.
            self._has_text = Wording(replacements).is_in
            self._corrected = partial(replace_text, replacements=replacements)
        clients = saver._clients  # noqa: SLF001  # the saver's own package
        self._client = clients.aio if is_async else inline_view(clients.blocking)

    async def correct_all(
        self, thread_ids: Iterable[str], on_progress: Progress | None
    ) -> list[ThreadCorrection]:
        if isinstance(thread_ids, str):
            raise InvalidRequestError("thread_ids must be a list of ids; nothing was written")
        results = []
        for thread_id in thread_ids:
            try:
                results.append(await self._correct(thread_id))
            except (_SkippedError, LostValueError, PermissionDeniedError, TrimmedError) as error:
                results.append(ThreadCorrection(thread_id, "skipped", str(error)))
            if on_progress is not None:
                on_progress(results[-1])
        return results

    async def _correct(self, thread_id: str) -> ThreadCorrection:
        paths = await conversations.list_paths(self._client, thread_agent(thread_id))
        if "" not in paths:
            raise _SkippedError("there is no such thread")
        is_changed, remaining = False, list[str]()
        # A path with a task's id is that of one past call of a subgraph, which is not loaded again.
        for path in sorted(path for path in paths if ":" not in path):
            if (graph := self._graph_at(path)) is None:
                fields = await self._stored_fields(thread_id, path)
            else:
                is_changed |= await self._correct_graph(graph, thread_id, path)
                fields = self._with_text((await self._read(graph, thread_id, path)).values)
            remaining += [f"{path}/{name}" if path else name for name in fields]
        if remaining:
            return ThreadCorrection(thread_id, "incomplete", remaining=tuple(remaining))
        return ThreadCorrection(thread_id, "corrected" if is_changed else "unchanged")

    def _graph_at(self, path: str) -> Any:
        """Return None for a subgraph that the graph does not declare, such as one in a tool."""
        if not path:
            return self._graph
        # A number counts the calls that one task makes.
        name = "|".join(part for part in path.split("|") if not part.isdigit())
        found = dict(self._graph.get_subgraphs(namespace=name, recurse=True)).get(name)
        return found if isinstance(found, Pregel) and name == path else None

    async def _stored_fields(self, thread_id: str, path: str) -> list[str]:
        agent_id = thread_agent(thread_id)
        stored = await read_page(self._client, agent_id, path=path, with_abandoned=False)
        values = {**stored.state, "messages": stored.messages}
        return [name for name, value in values.items() if self._has_text(value)]

    def _with_text(self, values: Mapping[str, Any]) -> list[str]:
        return [
            name for name, value in values.items() if state_text.contains(value, self._has_text)
        ]

    async def _read(self, graph: Any, thread_id: str, path: str) -> StateSnapshot:
        """Read all channels of an idle graph, including private ones."""
        reader, config = _with_all_channels(graph), _config(thread_id, path, self._saver)
        state: StateSnapshot = (
            await reader.aget_state(config) if self._is_async else reader.get_state(config)
        )
        if state.interrupts:
            raise _SkippedError("it waits for a human")
        if state.tasks:
            raise _SkippedError("it is running, or its last run did not finish")
        await self._check_channels(graph, state)
        return state

    async def _check_channels(self, graph: Any, state: StateSnapshot) -> None:
        """Skip a thread with fields that the graph lacks, which its checkpoint would drop."""
        if self._is_async:
            saved = await self._saver.aget_tuple(state.config)
        else:
            saved = self._saver.get_tuple(state.config)
        if saved is None:
            raise _SkippedError("it was deleted meanwhile")
        checkpoint = saved.checkpoint
        if checkpoint["channel_values"].get(SENDS):  # It has no task for another graph's node.
            raise _SkippedError("its last run did not finish")
        names = {*checkpoint["channel_values"]}
        names.update((saved.metadata or {}).get("counters_since_delta_snapshot") or ())
        if unknown := sorted(names.difference(graph.channels)):
            fields = ", ".join(unknown)
            raise _SkippedError(f"this graph has no {fields}; another graph may have written it")

    async def _correct_graph(self, graph: Any, thread_id: str, path: str) -> bool:
        """Write one checkpoint if anything can be replaced, and return whether it did."""
        state, updates = await self._read(graph, thread_id, path), dict[str, Any]()
        for name, value in state.values.items():
            if (new := state_text.replaced(value, self._corrected)) is not value:
                updates |= _update_for(name, graph.channels[name], value, new)
        if not updates:
            return False
        writer = _with_all_channels(graph)
        node = NodeBuilder().write_to(**{name: itemgetter(name) for name in updates})
        writer.nodes = {**graph.nodes, _NODE: node.build()}
        config = _config(thread_id, path, self._saver._amending())  # noqa: SLF001  # not for applications
        config["configurable"]["checkpoint_id"] = state.config["configurable"]["checkpoint_id"]
        try:
            with raising_abort_cause():
                if self._is_async:
                    await writer.aupdate_state(config, updates, as_node=_NODE)
                else:
                    writer.update_state(config, updates, as_node=_NODE)
        except ThreadChangedError:
            raise _SkippedError("it changed meanwhile") from None
        except StaleOwnerError:
            raise _SkippedError("another client has claimed it") from None
        return True


def _corrected_by_plan(plan: RepairPlan, text: str) -> str:
    corrected: str = plan.rewriter.corrected(text)
    # Some providers reject a conversation that has an empty message.
    return _REMOVED if text and not corrected else corrected


def _with_all_channels(graph: Any) -> Any:
    result = copy.copy(graph)
    result.stream_channels = [
        name for name, channel in graph.channels.items() if isinstance(channel, BaseChannel)
    ]
    return result


def _config(thread_id: str, path: str, saver: StatehouseSaver) -> dict[str, Any]:
    names = {"thread_id": thread_id, "checkpoint_ns": path}
    return config_with_saver(names, saver)


def _update_for(name: str, channel: BaseChannel[Any, Any, Any], old: Any, new: Any) -> Any:
    """Return the smallest update that the channel's reducer turns into `new`, or an empty one."""
    candidates = [new, Overwrite(new)]
    if isinstance(new, list):
        candidates.insert(0, [item for item, was in zip(new, old, strict=True) if item is not was])
    elif isinstance(new, dict):
        candidates.insert(0, {key: item for key, item in new.items() if item is not old[key]})
    for candidate in candidates:
        # The reducer is the application's code, and may reject or modify its arguments.
        with suppress(Exception):
            trial = channel.from_checkpoint(copy.deepcopy(old))
            trial.update([copy.deepcopy(candidate)])
            if trial.get() == new:
                return {name: candidate}
    return {}
