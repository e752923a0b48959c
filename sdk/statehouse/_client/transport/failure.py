"""The failure of a single attempt of a call."""

from dataclasses import KW_ONLY, dataclass
from enum import Enum
from typing import Final

from statehouse.errors import ConflictError, StatehouseError

WRONG_URL_ADVICE: Final = "is statehoused running there, and is STATEHOUSE_URL correct?"


def without_url_advice(message: str) -> str:
    """Drop the doubt about the URL from a connection error, because another node responds."""
    return message.partition(f"; {WRONG_URL_ADVICE}")[0]


class Certainty(Enum):
    """What a failure proves about the effect of the call."""

    MAYBE_APPLIED = "this attempt may have taken effect"
    NOT_APPLIED = "this attempt had no effect"
    NEVER_APPLIED = "no attempt under this op id had an effect, or ever will"


@dataclass(eq=False, repr=False)
class FailedAttempt(Exception):
    """One attempt of a call failed. Never raised to users of the SDK."""

    error: StatehouseError
    """The error to raise to the user if there is no further attempt."""
    retry: bool
    """Whether another attempt may succeed."""
    certainty: Certainty
    _: KW_ONLY
    address: str = ""
    """The node that rejected the call, was unreachable, or timed out. Empty for other failures."""
    reached: bool = True
    """Whether a connection was established. If not, nothing was sent."""
    timed_out: bool = False
    broken: bool = False
    """Whether the connection failed, or the node was silent when a working one would not be."""
    leader_address: str = ""
    leader_term: int = 0
    needs_new_op_id: bool = False
    """The op id (idempotency key) has expired, or a copy of this process has already used it."""
    first_outcome: int | ConflictError | None = None
    """If another transaction has used the op id: its commit_ts or its conflict, if known."""

    def __post_init__(self) -> None:
        super().__init__(str(self.error))
