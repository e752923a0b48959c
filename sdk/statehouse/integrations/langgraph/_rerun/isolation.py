"""The saver of one step's copy of the graph, and what keeps its tools from running."""

from collections.abc import Callable
from typing import Any

from langchain_core.callbacks import BaseCallbackHandler
from langgraph.checkpoint.base import BaseCheckpointSaver, CheckpointTuple, copy_checkpoint

from statehouse._toolkit.reruns import Past
from statehouse._values.http_errors import safe_repr
from statehouse.integrations.langgraph._rerun.outcome import Write
from statehouse.integrations.langgraph._runtime.gates import enclosing_nodes
from statehouse.integrations.langgraph._saver.saver import StatehouseSaver


class StepSaver(BaseCheckpointSaver[str]):
    """Has a single checkpoint, as the latest of an outer graph. It stores nothing.

    Attributes:
        pending: The writes that it gives LangGraph with the checkpoint.
        results: The writes that LangGraph has given it, by task, as a saver would read them back.
        edited: The channels whose own value a task has returned, as after an edit in place.
    """

    def __init__(self, saver: StatehouseSaver, saved: CheckpointTuple, past: Past) -> None:
        super().__init__(serde=saver.serde)
        self._saver, self._saved, self._past = saver, saved, past
        self.pending: list[tuple[str, str, Any]] = []
        self.results: dict[str, list[Write]] = {}
        self.edited: set[str] = set()

    def get_tuple(self, config: Any) -> CheckpointTuple:
        """Return the checkpoint. Refuse a graph that the node calls, which inherits this saver."""
        if config["configurable"].get("checkpoint_ns"):
            raise self._past.refuse("it runs another graph, whose nodes are not named")
        saved = self._saved
        own: Any = {"configurable": saved.config["configurable"] | {"checkpoint_ns": ""}}
        checkpoint = copy_checkpoint(saved.checkpoint)
        return CheckpointTuple(own, checkpoint, saved.metadata.copy(), None, self.pending.copy())

    def get_delta_channel_history(self, *, config: Any, channels: Any) -> Any:
        """Read from the real saver."""
        with self._past.real_calls():
            config = self._saved.config
            return self._saver.get_delta_channel_history(config=config, channels=channels)

    def get_transcript(self, *, config: Any, ref: Any) -> Any:
        """Read from the real saver."""
        with self._past.real_calls():
            return self._saver.get_transcript(config=self._saved.config, ref=ref)

    def get_next_version(self, current: Any, channel: None) -> str:
        """Return a version as the real saver would."""
        return self._saver.get_next_version(current, channel)

    def put(self, config: Any, checkpoint: Any, metadata: Any, new_versions: Any) -> Any:
        """Drop a checkpoint."""
        return config

    def put_writes(self, config: Any, writes: Any, task_id: str, task_path: str = "") -> None:
        """Keep a task's writes in `results`."""
        self.results[task_id] = [(channel, self._read_back(value)) for channel, value in writes]
        values = self._saved.checkpoint["channel_values"]
        for channel, value in writes:
            if isinstance(value, dict | list | set) and value is values.get(channel):
                self.edited.add(channel)

    def _read_back(self, value: Any) -> Any:
        if isinstance(value, BaseException):
            return safe_repr(value)
        return value if value is None else self.serde.loads_typed(self.serde.dumps_typed(value))

    async def aget_tuple(self, config: Any) -> CheckpointTuple:
        """The asyncio version of `get_tuple`."""
        return self.get_tuple(config)

    async def aget_delta_channel_history(self, *, config: Any, channels: Any) -> Any:
        """The asyncio version of `get_delta_channel_history`."""
        with self._past.real_calls():
            config = self._saved.config
            return await self._saver.aget_delta_channel_history(config=config, channels=channels)

    async def aget_transcript(self, *, config: Any, ref: Any) -> Any:
        """The asyncio version of `get_transcript`."""
        with self._past.real_calls():
            return await self._saver.aget_transcript(config=self._saved.config, ref=ref)

    async def aput(self, config: Any, checkpoint: Any, metadata: Any, new_versions: Any) -> Any:
        """The asyncio version of `put`."""
        return config

    async def aput_writes(
        self, config: Any, writes: Any, task_id: str, task_path: str = ""
    ) -> None:
        """The asyncio version of `put_writes`."""
        self.put_writes(config, writes, task_id)


class ToolGuard(BaseCallbackHandler):
    """Stops a LangChain tool, or a node of a graph without a saver, before it runs.

    It passes `check` the node that has made the call, and what that would run.
    """

    raise_error = run_inline = True
    ignore_llm = ignore_chat_model = ignore_retriever = ignore_retry = ignore_custom_event = True

    def __init__(self, check: Callable[[str, str], None]) -> None:
        self._check = check

    def on_tool_start(self, *_: Any, **details: Any) -> None:
        """LangChain calls this."""
        self._check(enclosing_nodes(details.get("metadata"))[0], "tools")

    def on_chain_start(self, *_: Any, **details: Any) -> None:
        """LangChain calls this."""
        node, *inner = enclosing_nodes(details.get("metadata"))
        if inner:
            self._check(node, "another graph")
