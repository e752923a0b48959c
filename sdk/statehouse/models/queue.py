"""Tasks that a queue has given up on."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Any

from statehouse.models.state import Model


@dataclass(frozen=True, slots=True)
class DeadLetter(Model):
    """A task that used up its attempts.

    Attributes:
        key: The task's key. Pass it to `Queue.requeue`.
        value: The task as plain JSON, because it may have failed for not matching the queue's type.
        attempts: How many times it was handed out.
        error: The last exception that an attempt raised. Empty if none raised one, as in a crash.
        failed_at: When it became a dead letter.
    """

    key: str
    value: Any
    attempts: int
    error: str
    failed_at: datetime | None
