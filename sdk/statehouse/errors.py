"""Defines everything the SDK raises; docs/sdk/errors.md draws the tree and says what to do.

A failed ``commit()`` always raises a TransactionError. OutcomeUnknownError is one too: catch it
before you treat a TransactionError as "nothing was written". All errors can be pickled.
ConnectionError is not the builtin of that name.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Conflict:
    """One condition that did not hold, and the actual state of its key.

    Exactly one of the three expectations is set. ``actual_version`` 0: never written.
    """

    namespace: str
    agent_id: str
    key: str
    expected_version: int | None = None
    expected_absent: bool = False
    unchanged_since: int | None = None
    actual_version: int = 0
    actual_commit_ts: int = 0
    actual_exists: bool = False

    def __str__(self) -> str:
        if self.expected_absent:
            expected = "no value"
        elif self.unchanged_since is not None:
            expected = f"unchanged since commit_ts {self.unchanged_since}"
        else:
            expected = f"version {self.expected_version}"
        if self.actual_version == 0:
            actual = "never written"
        else:
            what = "version" if self.actual_exists else "deleted at version"
            actual = f"{what} {self.actual_version} of commit_ts {self.actual_commit_ts}"
        place = f"{self.namespace}/{self.agent_id}/{self.key}"
        return f"{place}: expected {expected}, found {actual}"


class StatehouseError(Exception):
    """The root of all errors of the SDK; its text says what happened and what to do."""


class TransactionError(StatehouseError):
    """A commit failed, or a transaction was used wrongly."""


class ConflictError(TransactionError):
    """A precondition did not hold, or something that was read has changed; nothing was written."""

    def __init__(self, message: str = "", conflicts: tuple[Conflict, ...] = ()) -> None:
        super().__init__(message)
        self.conflicts = conflicts


class CursorMovedError(ConflictError):
    """Another reader of the same name has moved the cursor; subscribe anew to continue from it."""


class LeaseHeldError(TransactionError):
    """Somebody else holds the lease or the claim; the text says who. Nothing was written."""


class LeaseLostError(TransactionError):
    """The lease has ended, so what needed it was not written; take it again and read anew."""


class StaleOwnerError(TransactionError):
    """Somebody else has claimed the agent, or your claim has ended; nothing was written."""


class NotAnIntegerError(TransactionError):
    """A sum needs whole numbers of 64 bits; nothing was written.

    ``kind``: the JSON type of what the key holds, or "bytes"; "integer" where it, or the sum, is
    beyond 64 bits.
    """

    def __init__(
        self, message: str = "", agent_id: str = "", key: str = "", kind: str = ""
    ) -> None:
        super().__init__(message)
        self.agent_id = agent_id
        self.key = key
        self.kind = kind


class EffectError(StatehouseError):
    """An effect has no result; ``effect`` is what is recorded of it."""

    def __init__(self, message: str = "", effect: Any = None) -> None:
        super().__init__(message)
        self.effect = effect


class EffectFailedError(EffectError):
    """The effect failed, now or at an earlier attempt, and is not tried again."""


class EffectUnknownError(EffectError):
    """The effect began, and nobody knows whether it happened: look, before you do it again."""


class TransactionAbortedError(TransactionError):
    """Nothing was written; ``cause`` is the reason."""

    def __init__(self, message: str = "", cause: StatehouseError | None = None) -> None:
        super().__init__(message)
        self.cause = cause


class TransactionExpiredError(TransactionError):
    """The transaction's timeout passed before its commit; nothing was written."""


class TransactionFinishedError(TransactionError):
    """The transaction was already committed or aborted."""


class OutcomeUnknownError(TransactionError):
    """The transaction may or may not have been written.

    Call ``commit()`` on the same object again: it returns the first outcome or commits now, and
    never writes twice. Where a call such as `put` made the transaction, it is ``transaction``.
    ``cause`` is why the last attempt did not tell. ``is_final``: no further one will, for the
    cluster has forgotten the transaction; only what is stored tells.
    """

    transaction: Any = None

    def __init__(
        self, message: str = "", cause: StatehouseError | None = None, is_final: bool = False
    ) -> None:
        super().__init__(message)
        self.cause = cause
        self.is_final = is_final

    def __reduce__(self) -> tuple[Any, ...]:
        # A transaction belongs to the connections of this process.
        facts = {name: fact for name, fact in vars(self).items() if name != "transaction"}
        return type(self), self.args, facts


class InvalidRequestError(StatehouseError, ValueError):
    """The request is wrong; sending it again will not help."""


class InvalidValueError(InvalidRequestError):
    """A value that could not be read back as written; ``path`` leads to the offender."""

    def __init__(self, message: str = "", path: str = "$") -> None:
        super().__init__(message)
        self.path = path


class TooLargeError(InvalidRequestError):
    """A limit is exceeded: its name, the most it allows, and what was given."""

    def __init__(
        self, message: str = "", limit_name: str = "", maximum: int = 0, actual: int = 0
    ) -> None:
        super().__init__(message)
        self.limit_name = limit_name
        self.maximum = maximum
        self.actual = actual

    @classmethod
    def over(
        cls, limit_name: str, maximum: int, actual: int, found: str, advice: str
    ) -> TooLargeError:
        """An error that says what was found, what the limit is, and what to do."""
        text = f"{found}, and {limit_name} is {maximum}; {advice}"
        return cls(text, limit_name, maximum, actual)


class PointOutOfRangeError(InvalidRequestError):
    """The point is after the latest commit, or is a time before the first one."""


class TrimmedError(InvalidRequestError):
    """A rule of retention removed what was asked for; from ``earliest`` on nothing is missing."""

    def __init__(self, message: str = "", earliest: int = 0) -> None:
        super().__init__(message)
        self.earliest = earliest


class AgentExistsError(InvalidRequestError):
    """A fork needs the name of an agent that was never written to."""


class ManagedKeyError(InvalidRequestError):
    """The operation would corrupt an integration's data; the message names an alternative."""


class UnrelatedAgentsError(InvalidRequestError):
    """The agents of a merge have no common ancestor: neither is a fork of the other's lineage."""


@dataclass(frozen=True, slots=True)
class MergeConflict:
    """A key that both sides of a merge changed, to different values.

    ``base``, ``source`` and ``target`` are its values in their last common state and on either
    side; ABSENT where it does not exist.
    """

    key: str
    base: Any
    source: Any
    target: Any

    def __str__(self) -> str:
        sides = f"source {self.source!r:.60}, target {self.target!r:.60}"
        return f"{self.key}: base {self.base!r:.60}, {sides}"


class MergeConflictError(StatehouseError):
    """Both sides changed the same keys; nothing was written. ``conflicts`` lists them."""

    def __init__(self, message: str = "", conflicts: tuple[MergeConflict, ...] = ()) -> None:
        super().__init__(message)
        self.conflicts = conflicts


class HistoryRewrittenError(StatehouseError):
    """What is stored is not what was committed; ``commit_ts`` is the first difference.

    Do not trust this cluster before you know the reason.
    """

    def __init__(self, message: str = "", commit_ts: int = 0) -> None:
        super().__init__(message)
        self.commit_ts = commit_ts


class HistoryReplacedError(StatehouseError):
    """Another cluster answers where this client's was, or the one that a kept `Head` is of.

    Somebody restored a backup, or recovered a lost cluster. Its history goes on from that of
    ``restored_from`` as of commit ``at``; later positions and versions stand for something else. So
    this client sends nothing more. Make a new one, and read again what you rely on.
    """

    def __init__(self, message: str = "", restored_from: str = "", at: int = 0) -> None:
        super().__init__(message)
        self.restored_from = restored_from
        self.at = at


class MixedClustersError(StatehouseError):
    """The client was given addresses of two clusters that both take writes; the text names them.

    Of a commit it is the ``cause``: nothing was written.
    """


class UnavailableError(StatehouseError):
    """The cluster cannot answer now; the same call may succeed later."""


class ConnectionError(UnavailableError):
    """No node could be reached."""


class NoLeaderError(UnavailableError):
    """Nodes answer, but none of them leads: an election is on, or a majority is down."""


class DeadlineExceededError(UnavailableError):
    """No answer came in time."""


class OverloadedError(UnavailableError):
    """The node has as much work as it can hold, or a quota of this client's user is used up.

    ``quota`` and ``maximum`` say which, ``retry_after_s`` when something is left. Calls wait for
    that by themselves, as long as their time-out lets them.
    """

    def __init__(
        self, message: str = "", quota: str = "", maximum: int = 0, retry_after_s: float = 0.0
    ) -> None:
        super().__init__(message)
        self.quota = quota
        self.maximum = maximum
        self.retry_after_s = retry_after_s


class StorageFullError(UnavailableError):
    """Writes are refused for lack of disk space on the leader; reads go on."""


class UpgradeNeededError(UnavailableError):
    """Some members run a release that does not know this call; the text names them."""


class NotFoundError(StatehouseError):
    """Something named in the call does not exist. A missing key is not an error."""


class LabelNotFoundError(NotFoundError):
    """The agent has no label of that name; the text names some it has."""


class AgentNotFoundError(NotFoundError):
    """The agent was never written to, or not by the given point."""


class MembershipError(StatehouseError):
    """A change of the cluster's members was refused."""


class ForkedProcessError(StatehouseError):
    """A client was open when this process was forked, so no client works in it."""


class PermissionDeniedError(StatehouseError):
    """`user` lacks the permission `verb` on `scope`, such as ``write default/agent``."""

    def __init__(self, message: str = "", user: str = "", verb: str = "", scope: str = "") -> None:
        super().__init__(message)
        self.user = user
        self.verb = verb
        self.scope = scope


class NotAuthenticatedError(PermissionDeniedError):
    """The cluster does not know the client's token: it is wrong, has ended, or was revoked."""


class ProtocolError(StatehouseError):
    """Client and server do not understand each other: versions too far apart, or not our server."""


class ServerError(StatehouseError):
    """The server failed unexpectedly; see its log."""
