"""The interface between a node and its background workers."""

from typing import Protocol

from statehouse_server.core.model import Committed, Submission


class WorkerHost(Protocol):
    """The part of `Node` that the erasure, expiry and retention workers use."""

    async def commit(self, submission: Submission) -> Committed: ...

    def is_leader(self) -> bool: ...

    def has_clients(self) -> bool: ...

    def is_low_on_space(self) -> bool: ...

    def fail(self, error: BaseException) -> None: ...
