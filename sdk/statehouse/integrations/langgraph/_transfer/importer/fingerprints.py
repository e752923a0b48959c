"""What is stored with each copy, so that a repeat can tell whether its source has changed."""

from typing import Any, Self

import msgspec


class Stamp(msgspec.Struct, frozen=True, omit_defaults=True):
    """The state in which a thread or an item was copied. It is stored, and erased, with the copy.

    Attributes:
        fingerprint: Changes whenever the thread or the item changes in the source. It is empty
            until a thread's copy is complete and has been compared.
        epoch: The `Source.epoch` in which the fingerprint was taken.
        user_field: The `--user-field` with which a thread was copied.
    """

    fingerprint: str
    epoch: int = 0
    user_field: str | None = None

    @classmethod
    def of_stored(cls, value: Any) -> Self | None:
        """Reverse `to_dict`. Return None for anything else: releases before 0.6.0 stored none."""
        try:
            return msgspec.convert(value, cls)
        except msgspec.ValidationError:
            return None

    def to_dict(self) -> dict[str, Any]:
        """Return the form in which it is stored."""
        return dict(msgspec.to_builtins(self))
