"""Functions for `search` that also tell a node which records they need not see.

A search gives the same results without these hints, but reads more records.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from statehouse._shared.selection.conditions import Condition
from statehouse.models.state import StateResult


@dataclass(frozen=True)
class Where:
    """A `where=` function that rejects every JSON object that fails one of the conditions."""

    function: Callable[[StateResult], object]
    conditions: Sequence[Condition]

    def __call__(self, record: StateResult) -> object:
        return self.function(record)


@dataclass(frozen=True)
class KnownText:
    """A `text=` function that the node has too. Use a subclass."""

    function: Callable[[StateResult], str | None]

    def __call__(self, record: StateResult) -> str | None:
        return self.function(record)


class ItemText(KnownText):
    """Leaves out all but a LangGraph store's items. For keywords, it is `store_items.item_text`."""


class FactText(KnownText):
    """Is `mcp_facts.fact_text`."""


@dataclass(frozen=True)
class EmbedMissing:
    """An `embed_missing=` function, and the bytes that tell records without a vector apart.

    Attributes:
        function: Returns texts only for a record whose attachment is empty or has `wanted_mark`.
        wanted_mark: See `function`.
        unwanted_mark: In the attachments of other records that are meant to have no vector.
    """

    function: Callable[[StateResult], Sequence[str]]
    wanted_mark: bytes
    unwanted_mark: bytes

    def __call__(self, record: StateResult) -> Sequence[str]:
        return self.function(record)
