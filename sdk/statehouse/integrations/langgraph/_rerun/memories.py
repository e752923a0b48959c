"""The store of a step that is run again: history, with its own writes and `replace` on top."""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, TypeVar
from uuid import UUID

from langgraph.store.base import BaseStore, GetOp, Item, Op, PutOp, SearchItem, SearchOp

from statehouse import AsyncStatehouse, InvalidRequestError
from statehouse._shared.selection.conditions import compile_conditions
from statehouse._toolkit.reruns import Past
from statehouse.conversations.model import STORE_WRITES
from statehouse.integrations.langgraph._rerun.past_store import Answer, PastStore, answer_at
from statehouse.integrations.langgraph._runtime.compat import validate_op_namespace
from statehouse.integrations.langgraph._store import reader
from statehouse.integrations.langgraph._store.filters import conditions_of
from statehouse.integrations.langgraph._store.items import StoredItem, to_json
from statehouse.integrations.langgraph._store.store import StatehouseStore
from statehouse.memories.store_layout import AGENTS, Namespace, item_names
from statehouse.models.diff import ABSENT

AnyItem = TypeVar("AnyItem", bound=Item)

Names = tuple[Namespace, str]
Values = dict[Names, dict[str, Any] | None]
"""The values of items. None stands for a missing one."""


def label_of(names: Names) -> str:
    """Return an item's name, as `statehousectl memory` has it."""
    return "/".join([*names[0], names[1]])


def replacements_in(replace: Mapping[Any, Any] | None) -> Values:
    """Check the `replace` of `rerun_steps`."""
    if not isinstance(replace, Mapping | None):
        raise InvalidRequestError(f"replace is {replace!r:.60}; pass a dict")
    values: Values = {}
    for memory, value in (replace or {}).items():
        if value is not ABSENT and not isinstance(value, Mapping):
            raise InvalidRequestError(f"replace has the value {value!r:.60}; pass a dict or ABSENT")
        values[_names_of(memory)] = None if value is ABSENT else to_json(dict(value))
    return values


def _names_of(memory: Any) -> Names:
    match memory:
        case (str(agent_id), str(key)) if agent_id.startswith(AGENTS):
            return item_names(agent_id, key, {})
        case ([str(), *_] as namespace, str(key)):
            return tuple(namespace), key
    raise InvalidRequestError(
        f"replace has the key {memory!r:.60}; name a memory by its namespace and key, as in"
        ' (("memories", "u1"), "address"), or by its agent_id and key'
    )


class Memories:
    """Answers the store operations of one step, and of those that follow it. Writes stay here."""

    def __init__(self, pasts: Sequence[Past], checkpoint: Any, replaced: Values) -> None:
        """The arguments are those of `PastStore`, and the result of `replacements_in`."""
        self._pasts, self._past = pasts, pasts[-1]
        self._history = PastStore(pasts, checkpoint)
        self._overlay = dict(replaced)
        """The values that differ from history's."""
        self._unrepeated: list[tuple[int, Values]] = []
        """The original's commits to the store that this run has not made yet."""
        self._repeated_until = 0
        self._has_ended = False
        self._generated: set[Names] = set()
        """The items that either run has created under a random key."""
        self.written_before: Values = {}
        self.written: Values = {}
        self.used: set[Names] = set()
        """What it has got from the overlay, or missed because of it."""

    async def load_writes(self, client: AsyncStatehouse) -> None:
        """Read what the original wrote to the store."""
        listed = [past.decoded.metadata.extra.get(STORE_WRITES, "") for past in self._pasts]
        for commit_ts in sorted(map(int, " ".join(listed).split())):
            events = [event async for event in client.replay(start_ts=commit_ts, end_ts=commit_ts)]
            values: Values = {}
            for row in (row for event in events for row in event.operations):
                if row.erased or row.trimmed:
                    problem = f"what it wrote to {row.agent_id}/{row.key} was erased or trimmed"
                    raise self._past.refuse(problem, is_lost=True)
                if row.key and row.agent_id.startswith(AGENTS):
                    item = StoredItem(row.agent_id, row)
                    values[item.names] = None if row.deleted else item.value
                    if row.version == 1 and _is_random(item.names[1]):
                        self._generated.add(item.names)
            if not values:
                raise self._past.refuse(f"its write to the store, commit {commit_ts}, is not found")
            self._unrepeated.append((commit_ts, values))
            self.written_before |= values

    async def batch(
        self, client: AsyncStatehouse, store: StatehouseStore, ops: list[Op]
    ) -> list[Any]:
        """Run operations in place of a store."""
        for op in ops:
            validate_op_namespace(op)
        if self._has_ended:
            # A worker that the step has started may be serving the live application by now.
            raise self._past.refuse("its step has ended, so the store was neither read nor written")
        self._past.check_running()
        results, values = [], Values()
        with self._past.real_calls():
            for op in ops:
                is_put = isinstance(op, PutOp)
                results.append(None if is_put else await self._read(client, store, op))
                if isinstance(op, PutOp):
                    values |= await self._change(client, store, op)
        self._write(values)
        return results

    def finish(self) -> None:
        """End the step."""
        self._has_ended = True
        self._history.finish()

    def labelled(self, written: Values) -> dict[str, Any]:
        """Return one run's writes by name. A key that it has generated differs in every run."""
        generated = self._generated - (self.written.keys() & self.written_before.keys())
        labelled = {label_of(names): written[names] for names in written.keys() - generated}
        new = [(names[0], written[names]) for names in written.keys() & generated]
        new.sort(key=lambda item: json.dumps(item, sort_keys=True))
        for number, (namespace, value) in enumerate(new, 1):
            labelled[label_of((namespace, f"<new id {number}>"))] = value
        return labelled

    @property
    def _span(self) -> tuple[int, int]:
        """The points at which history has exactly those of the original's writes that it made."""
        last = self._unrepeated[0][0] - 1 if self._unrepeated else self._past.at
        return self._repeated_until, last

    async def _change(self, client: AsyncStatehouse, store: StatehouseStore, op: PutOp) -> Values:
        names = tuple(op.namespace), op.key
        if op.value is not None:
            if _is_random(op.key) and names not in self.written_before:
                existing = await answer_at(store, client, GetOp(*names), self._span[1])
                if existing.result is None:
                    self._generated.add(names)
            return {names: to_json(dict(op.value))}
        if store._erase_on_delete:  # noqa: SLF001
            self._past.note_approximate(f"it erases {label_of(names)}, which no step records")
            self._overlay[names] = None
            return {}
        if self._unrepeated and names in self._unrepeated[0][1]:
            return {names: None}
        # The store does not commit the deletion of an item that does not exist.
        stored = await answer_at(store, client, GetOp(*names), self._span[1])
        return {} if self._overlay.get(names, stored.result) is None else {names: None}

    def _write(self, values: Values) -> None:
        self.written |= values
        self._overlay |= values
        # Once history has a write, it also has its vectors and its times.
        while self._unrepeated and self._unrepeated[0][1].items() <= self._overlay.items():
            if not self._unrepeated[0][1].keys() <= self.written.keys():
                break
            self._repeated_until, repeated = self._unrepeated.pop(0)
            for names in repeated:
                self._overlay.pop(names, None)

    async def _read(self, client: AsyncStatehouse, store: StatehouseStore, op: Any) -> Any:
        if not all(_is_original(past) for past in self._pasts):
            raise self._past.refuse("it was imported or copied, so its memories are not known")
        answer = await self._history.read(store, client, op, self._span)
        if isinstance(op, GetOp):
            names = tuple(op.namespace), op.key
            is_overlaid = names in self._overlay
            return self._item(Item, names, answer.result) if is_overlaid else answer.result
        if isinstance(op, SearchOp):
            return await self._overlaid_page(client, store, op, answer)
        if self._overlay:
            self._past.note_approximate("its list of namespaces ignores the changed memories")
        return answer.result

    async def _overlaid_page(
        self, client: AsyncStatehouse, store: StatehouseStore, op: SearchOp, answer: Answer
    ) -> Any:
        prefix = tuple(op.namespace_prefix)
        overlaid = [names for names in self._overlay if names[0][: len(prefix)] == prefix]
        if not overlaid:
            return answer.result
        # Each of them may hide a stored item.
        wider = op._replace(offset=0, limit=op.offset + op.limit + len(overlaid))
        stored = await answer_at(store, client, wider, answer.point)
        page = {(item.namespace, item.key): item for item in stored.result}
        is_match = compile_conditions(conditions_of(op.filter))
        for names in overlaid:
            old = page.get(names)
            new = self._item(SearchItem, names, old, score=old and old.score)
            if new is None or not is_match(new.value):
                page.pop(names, None)
            elif reader.has_query(op):
                self._check_rank(names, old, new)
                page[names] = new
            elif old is None or names in self.written:
                page = {names: new} | page | {names: new}  # It is the newest.
            else:
                page[names] = new
        return list(page.values())[op.offset : op.offset + op.limit]

    def _check_rank(self, names: Names, old: Item | None, new: Item) -> None:
        if old is None:
            raise self._past.refuse(f"its search cannot rank the new value of {label_of(names)}")
        if old.value != new.value:
            self._past.note_approximate(f"{label_of(names)} kept the rank of its old value")

    def _item(
        self, kind: type[AnyItem], names: Names, old: Item | None, **fields: Any
    ) -> AnyItem | None:
        """Return an item of the overlay, with the times of the one that it replaces."""
        value, now = self._overlay[names], self._past.decoded.committed_at
        if value is not None or old is not None:
            self.used.add(names)
        if value is None:
            return None
        fields["created_at"] = old.created_at if old else now
        fields["updated_at"] = old.updated_at if old else now
        return kind(namespace=names[0], key=names[1], value=to_json(value), **fields)


def _is_random(key: str) -> bool:
    try:
        return UUID(str(key)).version in (4, 7)
    except ValueError:
        return False


def _is_original(past: Past) -> bool:
    """Return whether a run made a commit, as opposed to an import or a copy."""
    reason: str = past.decoded.metadata.reason
    return reason.startswith(("node ", "task "))


class StepStore(BaseStore):
    """The store that LangGraph gives the node. It needs no context, so it also serves a pool."""

    supports_ttl = True

    def __init__(self, store: Any, memories: Memories, past: Past) -> None:
        self._store, self._memories, self._past = store, memories, past
        self.ttl_config = store.ttl_config
        self.index_config = getattr(store, "index_config", None)
        self.embeddings = getattr(store, "embeddings", None)

    def batch(self, ops: Iterable[Op]) -> list[Any]:
        """Run operations on the past."""
        return self._checked_store()._batch_in(self._memories.batch, ops)  # noqa: SLF001

    async def abatch(self, ops: Iterable[Op]) -> list[Any]:
        """The asyncio version of `batch`."""
        return await self._checked_store()._abatch_in(self._memories.batch, ops)  # noqa: SLF001

    def _checked_store(self) -> StatehouseStore:
        if not isinstance(self._store, StatehouseStore):
            raise self._past.refuse(f"it uses a {type(self._store).__name__}, which has no history")
        return self._store
