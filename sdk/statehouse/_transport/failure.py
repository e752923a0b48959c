"""The failure of a single attempt of a call."""

from enum import Enum

from statehouse.errors import StatehouseError


class Certainty(Enum):
    """What a failure proves about the effect of the call."""

    MAYBE_APPLIED = "this attempt may have taken effect"
    NOT_APPLIED = "this attempt had no effect"
    NEVER_APPLIED = "no attempt under this op id had an effect, or ever will"


class FailedAttempt(Exception):
    """One attempt of a call failed. Never raised to users of the SDK."""

    def __init__(
        self,
        error: StatehouseError,
        retry: bool,
        certainty: Certainty,
        *,
        reached: bool = True,
        timed_out: bool = False,
        broken: bool = False,
        leader_address: str = "",
        leader_term: int = 0,
        needs_new_op_id: bool = False,
    ) -> None:
        super().__init__(str(error))
        self.error = error
        """The error to raise to the user if there is no further attempt."""
        self.retry = retry
        """Whether another attempt may succeed."""
        self.certainty = certainty
        self.reached = reached
        """Whether a connection was established. If not, nothing was sent."""
        self.timed_out = timed_out
        self.broken = broken
        """Whether the connection failed."""
        self.leader_address = leader_address
        self.leader_term = leader_term
        self.needs_new_op_id = needs_new_op_id
        """The op id has expired, or a copy of this process has already used it."""
