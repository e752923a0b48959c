"""Notices each call of a chat model through LangChain's callback, and hands it to its run."""

import logging
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from functools import cache
from typing import Any, Final
from uuid import UUID
from weakref import WeakValueDictionary, finalize

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import BaseMessage
from langchain_core.outputs import LLMResult
from langchain_core.tracers.context import register_configure_hook

from statehouse.integrations.langgraph._format.requests import Part
from statehouse.integrations.langgraph._runtime import context, runs
from statehouse.integrations.langgraph._runtime.fences import run_of
from statehouse.integrations.langgraph._runtime.pending_calls import ModelCall, PendingCalls
from statehouse.integrations.langgraph._runtime.recorded_reads import stored_task
from statehouse.integrations.langgraph._runtime.request_comparison import compare, thread_of
from statehouse.integrations.langgraph._runtime.request_parts import (
    failed_call_parts,
    reply_parts,
    request_parts,
)

_PUSHED: Final = "__pregel_push"
"""In the path of a task that a `Send` or a `@task` started, and not an edge."""


class _Handler(BaseCallbackHandler):
    """Ignores the calls of runs whose saver does not record."""

    run_inline = True
    ignore_chain = ignore_agent = ignore_retriever = True
    ignore_retry = ignore_custom_event = True

    def __init__(self) -> None:
        self._awaiting_reply = WeakValueDictionary[UUID, PendingCalls]()
        """The `PendingCalls` of each running call, by the call's id.

        LangChain does not report the end of every call, so a strong reference could leak.
        """
        self._chunks: dict[UUID, list[Any]] = {}
        """What each running call has streamed. An entry goes with its call or with its run."""

    def on_chat_model_start(
        self, serialized: dict[str, Any], messages: list[list[BaseMessage]], **given: Any
    ) -> None:
        innermost = context.current_task()
        if innermost is None or (found := _recording_task(innermost)) is None:
            return
        task, pending = found
        metadata = given.get("metadata") or {}
        parameters = given.get("invocation_params") or {}
        for request in messages:
            call = ModelCall(stored_task(task), _node_name(innermost, metadata), given["run_id"])
            try:
                parts = request_parts(serialized or {}, parameters, metadata, request)
                thread, outer_thread = _threads_of(innermost)
                if thread or outer_thread:
                    call.differences, examples = compare(
                        thread, request, outer_thread, is_worker=_is_worker(innermost, metadata)
                    )
                    parts += examples
                call.parts = parts
            except Exception as error:  # A message can hold any object.
                warn_of_dropped_record(type(error).__name__)
            pending.add(call)
            self._awaiting_reply[call.run_id] = pending
            self._chunks[call.run_id] = []
            finalize(pending, self._chunks.pop, call.run_id, None)

    def on_llm_new_token(self, token: Any, *, run_id: UUID, chunk: Any = None, **_: Any) -> None:
        """Keep a chunk. If the stream within an `invoke` breaks off, LangChain drops its own."""
        chunks = self._chunks.get(run_id)
        if chunks is not None and chunk is not None:
            chunks.append(chunk)

    def on_llm_end(self, response: LLMResult, *, run_id: UUID, **_: Any) -> None:
        self._end_call(run_id, lambda _: reply_parts(response))

    def on_llm_error(self, error: BaseException, *, run_id: UUID, **given: Any) -> None:
        response = given.get("response") or LLMResult(generations=[])
        self._end_call(run_id, lambda chunks: failed_call_parts(error, response, chunks))

    def _end_call(self, run_id: UUID, reply: Callable[[list[Any]], list[Part]]) -> None:
        """Copy a reply at once, because the application may go on to edit the message."""
        pending = self._awaiting_reply.pop(run_id, None)
        if pending is None:
            return
        try:
            pending.add_reply(run_id, reply(self._chunks.pop(run_id, [])))
        except Exception as error:  # A message can hold any object.
            warn_of_dropped_record(type(error).__name__)


def _recording_task(innermost: context.GraphTask) -> tuple[context.GraphTask, PendingCalls] | None:
    """Return the nearest task that has a saver, if that records. A subagent may have none."""
    for task in (innermost, *innermost.callers):
        # A worker keeps the context of the task that started it, while it serves other customers.
        if not task.is_running:
            return None
        run = run_of(task)
        if run is not None and run.calls is not None:
            return task, run.calls
        if task.saver:
            # That may be a customer's own thread, whose erasure would not reach a record here.
            return None
    return None


def _threads_of(task: context.GraphTask) -> tuple[list[Any], list[Any]]:
    """Return the messages of a task's graph and, in a subgraph, those of the outermost graph."""
    callers = [caller for caller in task.callers if caller.thread_id == task.thread_id]
    own = thread_of(task, runs.input_names(task.id))
    if not callers:
        return own, []
    return own, thread_of(callers[-1], runs.input_names(callers[-1].id))


def _is_worker(task: context.GraphTask, metadata: Mapping[str, Any]) -> bool:
    """Return whether a task is in a subgraph, or has its own input, as from a `Send`."""
    return "|" in task.path or _PUSHED in (metadata.get("langgraph_path") or ())


def _node_name(task: context.GraphTask, metadata: Mapping[str, Any]) -> str:
    """Name the place of a call, such that its calls can be compared with each other.

    All subagents of a deep agent run as `tools > model`, and its summaries are written in `model`.
    So what LangChain says about the agent and the purpose is added: `tools > model (researcher)`.
    """
    names = [segment.partition(":")[0] for segment in task.path.split("|")]
    path = " > ".join(name for name in names if not name.isdigit())
    details = [metadata.get("lc_agent_name"), metadata.get("lc_source")]
    detail = ", ".join(item for item in details if item and isinstance(item, str))
    return f"{path} ({detail})" if detail else path


@cache
def warn_of_dropped_record(cause: str) -> None:
    """Log, once for each cause, that a run went on without a record."""
    logging.getLogger("statehouse").warning(
        "a model's request or reply, or a traceback, was not recorded (%s). The run is not"
        " affected. This is logged once",
        cause,
    )


@cache
def follow_model_calls() -> None:
    """Add the handler to all runs of this process that start from now on."""
    register_configure_hook(ContextVar("statehouse_calls", default=_Handler()), inheritable=True)  # noqa: B039
