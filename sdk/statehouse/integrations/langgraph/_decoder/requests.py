"""Reads what a step gave to its models, what they replied, and the traceback of a failed step."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final

from statehouse._toolkit.both_clients import for_both_clients
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._formats.content import (
    MALFORMED_ERRORS,
    REASONING_BLOCKS,
    as_text,
    join_lines,
    plain,
)
from statehouse.conversations._threads.last_answer import page_answer
from statehouse.conversations._threads.reading import read_page
from statehouse.conversations.model import (
    TEXT_BLOCK,
    Conversation,
    Message,
    Placeholder,
    Step,
    TokenUsage,
)
from statehouse.errors import LostValueError, TrimmedError
from statehouse.integrations.langgraph._decoder.blocks import TRANSCRIPT_BLOCK
from statehouse.integrations.langgraph._decoder.serialization import loads, message_of
from statehouse.integrations.langgraph._decoder.steps import CALLED_TASK
from statehouse.integrations.langgraph._format.layout import REQUESTS, unpack_records
from statehouse.integrations.langgraph._format.requests import (
    BLOCKED,
    DIFFERENCE_KINDS,
    FAILURE,
    IMAGE_SIZE,
    INTERRUPTED,
    REBUILT_CHARS_MAX,
    REPLY,
    REPLY_BLOCK,
    STEP,
    STOP_REASON,
    WHOLE_CHAT,
    WITHHELD,
    Calls,
    Part,
    chain_of,
    record_number,
    size_of,
)
from statehouse.integrations.langgraph._format.thread_ids import thread_agent
from statehouse.models.events import ReplayEvent
from statehouse.models.state import Model, StateResult

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

ANSWER_LOOKBACK_STEPS: Final = 16

_REASONS: Final = {
    "encrypted": "it is encrypted; pass the saver's serde to read_requests() to read it",
    "erased": "it was erased",
    "trimmed": "retention has trimmed it",
    "malformed": "it is malformed",
    "unsupported": "it has a serializer of its own; pass that serde to read_requests() to read it",
}
_ANSWER_BLOCKS: Final = (TEXT_BLOCK, TRANSCRIPT_BLOCK)
_NOT_STORED: Final = "it was too large, or could not be serialized"
_BASE_IS_GONE: Final = "it builds on an earlier record, which was erased or deleted"


@dataclass(frozen=True, slots=True)
class ModelRequest(Model):
    """What LangChain gave to a chat model in one call, and what came of it.

    The model's class translates the request further.

    Attributes:
        node: Where the call was made, such as `model`, or `tools > model` in a subgraph.
        model: The model's name, or "" if its class reports none.
        messages: The messages as dicts, which LangChain's models accept. Each has a `type`, such as
            `human`, and a `content`.
        tools: The tools, in the provider's format. A field that may hold a credential has the value
            `<withheld>`.
        settings: The other arguments, such as `temperature`.
        withheld: The names of the settings whose values were not stored, such as `extra_headers`.
        standard_settings: `ls_temperature` and `ls_max_tokens`, if the model's class reports those
            only under these names of LangChain's. They cannot be passed to a model as they are.
            None in a record of 0.11.0.
        replies: One message per choice, in the form of `messages`, with its `stop_reason`. If the
            call failed, this is what had arrived by then.
        error: The type of the exception that the call raised, such as `RateLimitError`, or None.
        usage: The tokens of the whole call. None if the model's class reported none, and in a
            record of 0.15.0 or earlier.
    """

    node: str
    model: str
    messages: list[dict[str, Any]]
    tools: list[dict[str, Any]]
    settings: dict[str, Any]
    withheld: tuple[str, ...]
    standard_settings: dict[str, Any] | None = None
    replies: list[dict[str, Any]] = field(default_factory=list)
    error: str | None = None
    usage: TokenUsage | None = None

    def lines(self) -> list[str]:
        """Return the request as text for `diff`, without ids and the data of images."""
        lines = [f"model: {self.model}"]
        settings = self.settings | (self.standard_settings or {})
        lines += [f"{name}: {as_text(value)}" for name, value in settings.items()]
        lines += [f"{name}: {WITHHELD}" for name in self.withheld]
        for tool in self.tools:
            lines += ["", f"[tool definition {tool_name(tool)}]", *tool_lines(tool)]
        for message in map(message_of, self.messages):
            author = [message.role, message.name, "(error)" if message.is_error else ""]
            lines += ["", f"[{' '.join(filter(None, author))}]"]
            lines += _content_lines(message)
        return lines


def _content_lines(message: Message) -> list[str]:
    lines = [f"reasoning: {line}" for line in message.reasoning.splitlines()]
    if not message.blocks:
        lines += message.text.splitlines()
    for block in message.blocks:
        if block.kind == TEXT_BLOCK:
            lines += block.text.splitlines()
        else:
            lines += [f"[{block.kind}]", *(f"  {line}" for line in block.text.splitlines())]
    return lines + [f"calls {call}" for call in message.tool_calls]


@dataclass(frozen=True, slots=True)
class Reply:
    """What a model replied. A call that asks for several choices has one for each.

    Attributes:
        fields: The message, in the form of `ModelRequest.messages`, with its `STOP_REASON`.
        message: The same, decoded. Its tool calls include the invalid ones.
    """

    fields: dict[str, Any]
    message: Message

    @property
    def stop_reason(self) -> str:
        """Why it ended, such as `length`, or "" if the model's class does not say."""
        return as_text(self.fields.get(STOP_REASON))

    @property
    def is_partial(self) -> bool:
        """Whether it is what had arrived when its stream broke off."""
        return self.stop_reason.startswith(INTERRUPTED)

    @property
    def is_empty(self) -> bool:
        """Whether it has nothing but reasoning."""
        message = self.message
        has_blocks = any(block.kind not in REASONING_BLOCKS for block in message.blocks)
        return not (message.text.strip() or message.tool_calls or has_blocks)

    def lines(self, *, answer_first: bool = False) -> list[str]:
        """Return the reply as text. `answer_first` puts the reasoning and the other blocks last."""
        valid = message_of(self.fields | {"invalid_tool_calls": []})
        invalid_calls = self.message.tool_calls[len(valid.tool_calls) :]
        answer, rest = split_answer(valid) if answer_first else (valid, Message("assistant"))
        lines = _content_lines(answer) + [f"invalid call: {call}" for call in invalid_calls]
        lines += _content_lines(rest)
        lines += [f"not recorded: {size}" for size in IMAGE_SIZE.findall(as_text(self.fields))]
        return lines or ["(no reply)" if self.stop_reason.startswith(BLOCKED) else "(empty)"]


def split_answer(message: Message) -> tuple[Message, Message]:
    """Return what a model said and called, and then its reasoning and its other blocks."""
    said = tuple(block for block in message.blocks if block.kind in _ANSWER_BLOCKS)
    others = tuple(block for block in message.blocks if block.kind not in _ANSWER_BLOCKS)
    text = join_lines(block.text for block in said) if message.blocks else message.text
    return (
        replace(message, text=text, reasoning="", blocks=()),
        Message(message.role, reasoning=message.reasoning, blocks=others),
    )


def tool_name(tool: Mapping[str, Any]) -> str:
    """Return the name of a tool in any provider's format."""
    function = tool.get("function") or tool.get("toolSpec")
    fields = function if isinstance(function, dict) else tool
    name = fields.get("name") or tool.get("server_label") or tool.get("type")
    return as_text(name or next(iter(tool), ""))


def tool_lines(tool: Mapping[str, Any]) -> list[str]:
    """Return a tool's definition as indented JSON."""
    return json.dumps(tool, indent=2, ensure_ascii=False).split("\n")


@dataclass(frozen=True, slots=True)
class RecordedCall:
    """One call of a step.

    Attributes:
        node: Where it was made.
        parts: Its request, examples of that request's differences from the thread, and its reply.
        problem: Why it cannot be read, or "".
        differences: How many messages differ from the thread, by `DifferenceKind`, and perhaps
            `WHOLE_CHAT`. None if the state had no messages.
        previous: The call of the same node before it, if that is known and was asked for.
        previous_run: Likewise the node's last call of an earlier run, unless that is `previous`.
    """

    node: str
    parts: Sequence[Part] = ()
    problem: str = ""
    differences: Mapping[str, int] | None = None
    previous: RecordedCall | None = None
    previous_run: RecordedCall | None = None

    @property
    def model(self) -> str:
        """The model that was asked, or "" if that is unknown."""
        try:
            return as_text(_parse(self.parts[0].head)["model"])
        except MALFORMED_ERRORS:
            return ""

    @property
    def error(self) -> str:
        """The type of the error that it raised, or "". A record of 0.14.0 never has one."""
        return next((part.text for part in self.parts if part.kind == FAILURE), "")

    def request(self) -> ModelRequest:
        """Decode the request.

        Raises:
            LostValueError: It cannot be read.
        """
        if self.problem:
            raise LostValueError(f"the request cannot be read: {self.problem}")
        try:
            return _request_of(self.node, self.parts)
        except MALFORMED_ERRORS:
            raise LostValueError(f"the request cannot be read: {_REASONS['malformed']}") from None

    def replies(self) -> list[Reply]:
        """Decode the reply. Empty if there is none that can be read, as in a record of 0.13.0."""
        try:
            choices = _messages_of(self.parts, REPLY, REPLY_BLOCK)
            return [Reply(fields, message_of(fields)) for fields in choices]
        except MALFORMED_ERRORS:
            return []

    def lines(self) -> list[str]:
        """Return the request and then the reply as text. Raises the error of `request`."""
        lines, replies = self.request().lines(), self.replies()
        for reply in replies:
            reason = f", stop reason: {reply.stop_reason}" if reply.stop_reason else ""
            heading = "partial reply" if reply.is_partial else "reply"
            lines += ["", f"[{heading}{reason}]", *reply.lines()]
        # The stop reason of a partial reply names the error already.
        if self.error and not any(reply.is_partial for reply in replies):
            return [*lines, "", f"[the call failed with {self.error}]"]
        return lines if replies else [*lines, "", "[no reply was recorded]"]

    def with_outcome(self) -> ModelRequest:
        """Decode the request, with its replies, error and usage. Raises the error of `request`."""
        replies = self.replies()
        # LangChain repeats the usage of the whole call in each of its choices.
        usage = next((reply.message.usage for reply in replies if reply.message.usage), None)
        fields = [reply.fields for reply in replies]
        return replace(self.request(), replies=fields, error=self.error or None, usage=usage)

    def to_dict(self) -> dict[str, Any]:
        """Return the request and its outcome as JSON-compatible data."""
        return self.with_outcome().to_dict()


@dataclass(frozen=True, slots=True)
class StepRecord:
    """What was recorded of one step.

    Attributes:
        calls: Its latest calls of models, oldest first.
        earlier_count: How many calls came before those.
        traceback: Where it failed, or "".
        problem: Why it cannot be read, or "".
    """

    calls: tuple[RecordedCall, ...] = ()
    earlier_count: int = 0
    traceback: str = ""
    problem: str = ""


@for_both_clients
async def read_requests(
    client: AsyncStatehouse, thread_id: str, step: Step | None = None, *, serde: Any = None
) -> list[ModelRequest]:
    """Read the calls that a step made to chat models, if the saver had `record_requests=True`.

    With an `AsyncStatehouse`, await the result.

    Args:
        client: The client.
        thread_id: The thread.
        step: A step from `conversations.read`, also one of a subgraph. Defaults to the step that
            wrote the thread's last answer. If that has no record, or there is no answer, it
            defaults to the last sixteen steps of the run, up to the answer.
        serde: The saver's serializer, if that is not LangGraph's default, as with encryption.

    Returns:
        One request for each call, oldest first, with its replies or error and its token usage.
        Empty if none was recorded.

    Raises:
        LostValueError: A request was erased, trimmed or too large, or cannot be decoded.
        NotFoundError: No step was given, and there is no such thread.
    """
    agent_id = thread_agent(thread_id)
    if serde is not None:  # Without one, LangGraph need not be installed.
        from statehouse.integrations.langgraph._format.default_serde import with_safe_default

        serde = with_safe_default(serde)

    async def requests_of(step: Step) -> list[ModelRequest]:
        record = await read_step_record(client, agent_id, step, serde=serde)
        if record.problem:
            raise LostValueError(f"the record of that step cannot be read: {record.problem}")
        return [call.with_outcome() for call in record.calls]

    if step is not None:
        return await requests_of(step)
    page = await read_page(client, agent_id, limit=ANSWER_LOOKBACK_STEPS, with_abandoned=False)
    answering = answering_step(page)
    requests = await requests_of(answering) if answering else []
    if not requests:
        for earlier in steps_leading_to(page, answering):
            requests += await requests_of(earlier)
    return requests


def steps_leading_to(page: Conversation, last: Step | None) -> list[Step]:
    """Return the latest steps of one run, up to and including `last`. None means the page's end."""
    steps: list[Step] = []
    remaining = steps_by_end(page.steps)
    for step in remaining:
        if step.starts_run and step.path == page.path and step.has_input:
            steps.clear()
        if step is last:
            # LangGraph commits concurrently, so a `@task` can follow the function that awaited it.
            steps += takewhile(lambda later: later.name == CALLED_TASK, remaining)
            return [*steps, step][-ANSWER_LOOKBACK_STEPS:]
        steps.append(step)
    return steps[-ANSWER_LOOKBACK_STEPS:]


def steps_by_end(steps: Iterable[Step]) -> Iterator[Step]:
    """Yield steps in the order in which they ended: each follows those of its subgraphs."""
    for step in steps:
        for subgraph in step.subgraphs:
            yield from steps_by_end(subgraph.steps)
        yield step


def answering_step(page: Conversation) -> Step | None:
    """Return the step that first wrote a page's last answer, which may be in a subgraph."""
    answer = page_answer(page)
    if answer is None:
        return None
    for step in steps_by_end(page.steps):
        # A subgraph's caller repeats the message, and a guardrail may edit it.
        has_answer = answer.id and any(message.id == answer.id for message in step.messages)
        if has_answer or step.id == answer.step_id:
            return step
    return None


@for_both_clients
async def has_records(client: AsyncStatehouse, agent_id: str, at: int) -> bool:
    """Return whether a thread has any records now, or had any at a point before its deletion."""
    for point in (None, at):
        with suppress(TrimmedError):
            if await client.list_keys(agent_id, prefix=REQUESTS, limit=1, reverse=True, at=point):
                return True
    return False


@for_both_clients
async def read_step_record(
    client: AsyncStatehouse,
    agent_id: str,
    step: Step,
    *,
    limit: int | None = None,
    with_previous: bool = False,
    serde: Any = None,
) -> StepRecord:
    """Read the record in a step's commit, with at most the last `limit` calls."""
    reader = await _chain_of_commit(Source(client, agent_id, step.commit_ts), serde)
    if isinstance(reader, StepRecord):
        return reader
    # The earlier calls of a trimmed commit are trimmed too.
    is_trimmed = reader.source.commit_ts != step.commit_ts
    return await reader.record_of(step, limit, with_previous=with_previous and not is_trimmed)


@for_both_clients
async def read_commit_records(
    client: AsyncStatehouse, agent_id: str, commit_ts: int
) -> dict[str, StepRecord]:
    """Read all records in a commit, by the `task_id` of their steps. Parallel tasks can share one.

    This needs no checkpoint: with `durability="async"`, a task's result can be committed before
    the checkpoint that started it. If the whole commit cannot be read, the only key is "".
    """
    reader = await _chain_of_commit(Source(client, agent_id, commit_ts), None)
    if isinstance(reader, StepRecord):
        return {"": reader} if reader.problem else {}
    return {
        task_id: await reader.record_of(Step(task_id, commit_ts), None, with_previous=False)
        for task_id in reader.task_ids_in(commit_ts)
    }


async def _chain_of_commit(source: Source, serde: Any) -> _ChainReader | StepRecord:
    """Read the chain that has a commit's records, or else return what stands for each of them."""
    try:
        events = source.client.replay(
            source.agent_id, source.commit_ts, source.commit_ts, prefix=REQUESTS, preview_bytes=0
        )
        operations = [operation async for event in events for operation in event.operations]
        written = [item for item in operations if record_number(item.key) and not item.deleted]
        if any(operation.erased for operation in written):
            return StepRecord(problem=_REASONS["erased"])
        if not written:
            return StepRecord()
        return await _ChainReader.read(source, chain_of(written[-1].key), serde)
    except TrimmedError:
        return await _remaining_chain(source, serde)


async def _remaining_chain(trimmed: Source, serde: Any) -> _ChainReader | StepRecord:
    """Do the same for a commit that was trimmed. The newest chain outlives its commits."""
    source = replace(trimmed, commit_ts=(await trimmed.client.head()).commit_ts)
    keys = await source.keys(REQUESTS, limit=1, reverse=True)
    if not keys:
        return StepRecord()
    reader = await _ChainReader.read(source, chain_of(keys[0]), serde)
    if trimmed.commit_ts < reader.first_commit_ts:
        return StepRecord(problem=_REASONS["trimmed"])
    return reader


class StepRecords:
    """Reads the records of many steps of one thread, and each chain only once.

    `read_step_record` reads a step's chain up to that step, which for a whole run is quadratic.
    `commits` are the events of the thread's replay, by commit_ts and in order.
    """

    def __init__(self, source: Source, commits: Mapping[int, ReplayEvent]) -> None:
        self._source = source
        self._commits = commits
        self._readers: dict[tuple[str, int], _ChainReader] = {}
        self._newest: tuple[str, int] | None = None
        """The chain that the thread has now, or "", and the latest commit."""
        self._read_at: dict[int, tuple[str, int]] = {}
        """For each commit with a record, its chain and the last commit that still had it whole."""
        last_writes: dict[str, int] = {}
        for commit_ts, event in reversed(list(commits.items())):
            operations = [item for item in event.operations if item.key.startswith(REQUESTS)]
            for item in operations:
                if record_number(item.key) and not item.deleted:
                    chain = chain_of(item.key)
                    self._read_at[commit_ts] = chain, last_writes.setdefault(chain, commit_ts)
            # A worker can add to a chain whose earlier records another one has deleted.
            for item in operations:
                if item.deleted:
                    last_writes.pop(chain_of(item.key), None)

    async def of(self, step: Step) -> StepRecord:
        """Return the record of a step, with all its calls."""
        event = self._commits.get(step.commit_ts)
        if event is None:
            return await self._remaining(step)
        if step.commit_ts not in self._read_at:
            return StepRecord()
        if any(item.erased and item.key.startswith(REQUESTS) for item in event.operations):
            return StepRecord(problem=_REASONS["erased"])
        try:
            reader = await self._reader(*self._read_at[step.commit_ts])
        except TrimmedError:
            return await self._remaining(step)
        return await reader.record_of(step, None, with_previous=False)

    async def _remaining(self, step: Step) -> StepRecord:
        """Like `_remaining_chain`, for a step whose commit was trimmed."""
        if self._newest is None:
            head_ts = (await self._source.client.head()).commit_ts
            keys = await replace(self._source, commit_ts=head_ts).keys(
                REQUESTS, limit=1, reverse=True
            )
            self._newest = chain_of(keys[0]) if keys else "", head_ts
        chain, head_ts = self._newest
        if not chain:
            return StepRecord()
        reader = await self._reader(chain, head_ts)
        if step.commit_ts < reader.first_commit_ts:
            return StepRecord(problem=_REASONS["trimmed"])
        return await reader.record_of(step, None, with_previous=False)

    async def _reader(self, chain: str, commit_ts: int) -> _ChainReader:
        if (chain, commit_ts) not in self._readers:
            source = replace(self._source, commit_ts=commit_ts)
            self._readers[chain, commit_ts] = await _ChainReader.read(source, chain, None)
        return self._readers[chain, commit_ts]


@dataclass(slots=True)
class _ChainReader:
    """The records of one chain as of one commit."""

    source: Source
    serde: Any
    first_commit_ts: int = 0
    _calls: Calls = field(default_factory=Calls)
    _problems: dict[str, str] = field(default_factory=dict)
    """Why a call cannot be rebuilt, by its id."""
    _differences: dict[str, dict[str, int] | None] = field(default_factory=dict)
    _records: dict[tuple[str, int], Any] = field(default_factory=dict)
    """The content of each record, or a `Placeholder`, by its step's id and its commit."""

    @classmethod
    async def read(cls, source: Source, chain: str, serde: Any) -> _ChainReader:
        (rows,) = await source.read(source.prefix(chain))
        reader = cls(source, serde, min((row.commit_ts for row in rows), default=0))
        for row in rows:
            if record_number(row.key):
                with suppress(*MALFORMED_ERRORS):
                    reader._add(row)
        return reader

    def _add(self, row: StateResult) -> None:
        (packed,) = unpack_records([row])
        name = packed.header[STEP], row.commit_ts
        self._records[name] = Placeholder.of("malformed")
        content = self._decode(packed.header["kind"], packed.data)
        for call in () if isinstance(content, Placeholder) else content["calls"]:
            if "edits" not in call:
                self._problems[call["id"]] = _NOT_STORED
                continue
            try:
                self._calls.add(call)
                self._differences[call["id"]] = _differences(call)
            except LookupError:
                self._problems[call["id"]] = _BASE_IS_GONE
        self._records[name] = content

    def _decode(self, kind: str, data: bytes) -> Any:
        return loads(kind, data) if self.serde is None else self.serde.loads_typed((kind, data))

    def task_ids_in(self, commit_ts: int) -> list[str]:
        return [task_id for task_id, recorded_at in self._records if recorded_at == commit_ts]

    async def record_of(self, step: Step, limit: int | None, *, with_previous: bool) -> StepRecord:
        content = self._records.get((step.task_id, step.commit_ts))
        if content is None:
            return StepRecord()
        if isinstance(content, Placeholder):
            return StepRecord(problem=_REASONS[content.reason])
        stored_calls = content["calls"][-limit:] if limit else content["calls"]
        calls = []
        try:
            for stored in stored_calls:
                call = self._call(stored["id"], as_text(stored["node"]))
                if with_previous:
                    previous = await self._referenced(stored, "previous")
                    previous_run = await self._referenced(stored, "previous_run")
                    call = replace(call, previous=previous, previous_run=previous_run)
                calls.append(call)
        except MALFORMED_ERRORS:
            return StepRecord(problem=_REASONS["malformed"])
        earlier_count = len(content["calls"]) - len(calls)
        return StepRecord(tuple(calls), earlier_count, as_text(content.get("traceback")))

    def _call(self, call_id: str, node: str) -> RecordedCall:
        parts = self._calls.parts.get(call_id)
        if parts is None:
            return RecordedCall(node, problem=self._problems.get(call_id, _REASONS["erased"]))
        return RecordedCall(node, parts, differences=self._differences.get(call_id))

    async def _referenced(self, stored: Mapping[str, Any], name: str) -> RecordedCall | None:
        """Return the call that a field of another refers to. It may be in an older chain."""
        if name not in stored:
            return None
        node, reader = as_text(stored["node"]), self
        match stored.get(f"{name}_in"):
            case [str(chain), int(commit_ts)] if chain.startswith(REQUESTS):
                source = replace(self.source, commit_ts=min(commit_ts, self.source.commit_ts))
                try:
                    reader = await _ChainReader.read(source, chain, self.serde)
                except TrimmedError:
                    return RecordedCall(node, problem=_REASONS["trimmed"])
        return reader._call(stored[name], node)  # noqa: SLF001  # of the same class


def _differences(stored: Mapping[str, Any]) -> dict[str, int] | None:
    counts = stored.get("differences")
    if counts is None:
        return None
    return {kind: int(counts[kind]) for kind in (*DIFFERENCE_KINDS, WHOLE_CHAT) if kind in counts}


def _messages_of(parts: Sequence[Part], message_kind: str, block_kind: str) -> list[dict[str, Any]]:
    if size_of(parts) > REBUILT_CHARS_MAX:
        raise ValueError("too much text")
    messages: list[dict[str, Any]] = []
    for kind, head, text in parts:
        if kind == message_kind:
            messages.append({"content": text} | _parse(head))
        elif kind == block_kind:
            block = _parse(head)
            messages[-1]["content"].append(block | {"text": text} if text else block)
    return messages


def _request_of(node: str, parts: Sequence[Part]) -> ModelRequest:
    messages = _messages_of(parts, "message", "block")
    tools = [dict(_parse(part.head)) for part in parts if part.kind == "tool"]
    first = _parse(parts[0].head)
    settings = {name: value for name, value in first["settings"].items() if value != WITHHELD}
    withheld = tuple(name for name in first["settings"] if name not in settings)
    return ModelRequest(
        node=node,
        model=as_text(first["model"]),
        messages=messages,
        tools=tools,
        settings=settings,
        withheld=withheld,
        standard_settings=dict(first["standard"]) if "standard" in first else None,
    )


def _parse(head: str) -> Any:
    return plain(json.loads(head))
