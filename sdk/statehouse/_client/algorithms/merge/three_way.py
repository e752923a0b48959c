"""Merges two agents key by key against their merge base."""

import json
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, get_args

from statehouse._shared.replicated.name_boundary import cuts
from statehouse._values import callbacks
from statehouse.errors import InvalidRequestError, MergeConflict
from statehouse.models.diff import ABSENT, same
from statehouse.models.merge import Choice, MergedKey, Resolver, Strategy, StrategyName

STRATEGY_NAMES: Final = get_args(StrategyName)


@dataclass(frozen=True, slots=True)
class Outcome:
    """The keys to write, and the unresolved conflicts."""

    written: tuple[MergedKey, ...]
    conflicts: tuple[MergeConflict, ...]


class Choices:
    """The user's conflict resolution strategy, by key prefix."""

    def __init__(
        self, strategy: Strategy | None, resolve: Resolver | None, *, partial_names: bool = False
    ) -> None:
        self._partial_names = partial_names
        if strategy is None:
            strategy = {}
        by_prefix = strategy if isinstance(strategy, Mapping) else {"": strategy}
        self._by_prefix: dict[str, Choice] = {"": resolve or "error", **by_prefix}
        for prefix, choice in by_prefix.items():
            if not isinstance(prefix, str):
                raise InvalidRequestError(
                    f"strategy has the prefix {prefix!r:.60}; key prefixes must be strings"
                )
            if not (callable(choice) or choice in STRATEGY_NAMES):
                raise InvalidRequestError(
                    f"strategy[{prefix!r}] is {choice!r:.60}; choose one of"
                    f" {', '.join(STRATEGY_NAMES)}, or"
                    " pass a function of (key, base, ours, theirs)"
                )
        if resolve is not None and not callable(resolve):
            raise InvalidRequestError(
                f"resolve is {resolve!r:.60}; pass a function of (key, base, ours, theirs)"
            )
        for choice in self._by_prefix.values():
            callbacks.check_function(choice, "the resolver")

    def of(self, key: str) -> Choice:
        """Return the choice for a key. If its prefix cuts its name, neither choice is certain."""
        return "error" if self.cut_prefix(key) else self._by_prefix[self._longest_prefix(key)]

    def cut_prefix(self, key: str) -> str | None:
        """Return the key's longest prefix, if that may not end within its name but does."""
        prefix = self._longest_prefix(key)
        return prefix if cuts(prefix, key) and not self._partial_names else None

    def _longest_prefix(self, key: str) -> str:
        return max(filter(key.startswith, self._by_prefix), key=len)


class KeyValues(NamedTuple):
    """The values of a key on both sides of a merge and in its base."""

    key: str
    base: Any
    source: Any
    target: Any
    is_erased: bool = False
    """The base's value was erased, so the key is missing from the target without being deleted."""
    is_reattached: bool = False
    """The values are equal, and only the source has changed the attachment or the TTL."""


def merge(keys: Iterable[KeyValues], choices: Choices) -> Outcome:
    """Take each key that only the source changed, and resolve those that both sides changed."""
    written: list[MergedKey] = []
    conflicts: list[MergeConflict] = []
    for key, base, source, target, is_erased, is_reattached in keys:
        if is_reattached:
            written.append(MergedKey(key, source, "source"))
            continue
        if same(source, target) or same(source, base):
            continue
        if not is_erased and same(target, base):
            written.append(MergedKey(key, source, "source"))
            continue
        conflict = MergeConflict(key, base, source, target)
        resolution = _resolve_conflict(conflict, choices.of(key))
        if resolution is None:
            conflicts.append(conflict)
        elif not same(resolution.value, target):
            written.append(resolution)
    return Outcome(tuple(written), tuple(conflicts))


def union(base: list[Any], target: list[Any], source: list[Any]) -> list[Any]:
    """Merge two lists: the base without either side's removals, then both sides' additions.

    An item that both sides added is added once. Equal items are compared as a multiset.
    """
    in_base, in_target, in_source = (Counter(map(_text, side)) for side in (base, target, source))
    remaining = {
        text: _merged_count(in_base[text], in_target[text], in_source[text])
        for text in in_base | in_target | in_source
    }
    merged_items: list[Any] = []

    def take(item: Any, text: str) -> None:
        if remaining[text] > 0:
            remaining[text] -= 1
            merged_items.append(item)

    for item in base:
        take(item, _text(item))
    for side in (target, source):
        seen: Counter[str] = Counter()
        for item in side:
            text = _text(item)
            seen[text] += 1
            if seen[text] > in_base[text]:
                take(item, text)
    return merged_items


def _merged_count(base: int, target: int, source: int) -> int:
    if target >= base and source >= base:
        return max(target, source)
    if target <= base and source <= base:
        return min(target, source)
    return target + source - base


def _text(item: Any) -> str:
    """Return an item's canonical JSON, by which list items are compared."""
    return json.dumps(item, sort_keys=True)


def _resolve_conflict(conflict: MergeConflict, choice: Choice) -> MergedKey | None:
    """Resolve a conflict, or return None if the choice does not apply."""
    if callable(choice):
        value = choice(conflict.key, conflict.base, conflict.target, conflict.source)
        return MergedKey(conflict.key, value, "resolved")
    if choice in ("source", "target"):
        return MergedKey(conflict.key, getattr(conflict, choice), f"chosen {choice}")
    if choice == "union":
        base = [] if conflict.base is ABSENT else conflict.base
        lists = (base, conflict.target, conflict.source)
        if all(isinstance(value, list) for value in lists):
            return MergedKey(conflict.key, union(*lists), "union")
    return None
