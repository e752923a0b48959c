"""The statuses of steps, and the names of those that no node ran."""

from typing import Final, Literal

Status = Literal["completed", "failed", "interrupted", "pending"]

INPUT: Final = "input"
"""The name of a step that adds the caller's input."""

UPDATE: Final = "update_state"
"""The name of a step that changes the state from outside a run."""

FORK: Final = "fork"
"""The name of a step that goes back to an earlier checkpoint, as a regeneration does."""

IMPORTED_ANSWERS: Final = "imported answers"
"""In an imported step's `updates`: its answers to interrupts, which may not be to the last one."""

EARLIER: Final = "earlier messages"
"""The name of a synthetic step for messages whose steps were deleted, erased or trimmed."""
