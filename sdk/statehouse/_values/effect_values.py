"""Judges the values that an application gives to an effect: arguments, and a lookup's answer."""

import copy
from collections.abc import Iterator, Sized
from typing import Any

from statehouse._values import codec, converter
from statehouse.errors import StatehouseError


def may_mean_not_found(answer: Any) -> bool:
    """Return whether a lookup's answer is false, zero or empty, or is an iterator and so may be."""
    is_empty = len(answer) == 0 if isinstance(answer, Sized) else not answer
    if is_empty or isinstance(answer, Iterator):
        return True
    try:
        return not codec.as_stored(answer)  # A model that wraps an empty list is true.
    except StatehouseError:
        return False


def are_same_arguments(recorded: Any, current: Any, typed: Any) -> bool:
    """Return whether arguments are equal, apart from new fields that have their defaults.

    Args:
        recorded: An earlier attempt's arguments, as JSON.
        current: This call's arguments, as JSON.
        typed: This call's arguments as they were passed. Only their types are used.
    """
    if recorded == current:
        return True
    if not _only_adds(recorded, current):
        return False  # Converting would hide a field that was dropped, or a coerced value.
    if isinstance(typed, dict) and isinstance(current, dict):
        return recorded.keys() == current.keys() and all(
            are_same_arguments(recorded[name], current[name], typed.get(name)) for name in current
        )
    if isinstance(typed, list | tuple) and len(recorded) == len(current) == len(typed):
        return all(map(are_same_arguments, recorded, current, typed))
    hint = getattr(typed, "__orig_class__", type(typed))
    try:
        # From a copy, because validators may modify their input.
        with_defaults = converter.convert(copy.deepcopy(recorded), hint)
        return bool(codec.as_stored(with_defaults) == current)
    except StatehouseError:
        return False


def _only_adds(old: Any, new: Any) -> bool:
    """Return whether `new` has all of `old`. Lists may grow, as some records are stored as one."""
    if isinstance(old, dict) and isinstance(new, dict):
        return all(name in new and _only_adds(part, new[name]) for name, part in old.items())
    if isinstance(old, list) and isinstance(new, list):
        return len(old) <= len(new) and all(map(_only_adds, old, new))
    return bool(old == new)
