"""Hands the calls of every client to the rerun that the current code belongs to, if any."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Protocol

if TYPE_CHECKING:  # Protobuf is slow to import, and the commands' help needs this module.
    from statehouse_proto.v2 import state_pb2 as state


class Diversion(Protocol):
    """What answers calls in place of the cluster. See `_client/calls/past.py`."""

    event: "state.Event"

    def refuse(self, problem: str) -> Exception:
        """Fail the run, and return the error to raise."""

    def check(self, name: str, request: Any) -> None:
        """Raise unless a call may reach the cluster as it is."""

    async def unary(
        self, session: Any, name: str, request: Any, send: Callable[[Any], Awaitable[Any]]
    ) -> Any:
        """Answer a call. `send` makes a real one."""

    async def search(self, session: Any, query: Any, at: Any) -> tuple[list[Any], int]:
        """Answer a search."""


current: Final[ContextVar[Diversion | None]] = ContextVar("rerun", default=None)
"""The tasks that a function starts keep it, so they cannot write after its run either."""


@contextmanager
def to(diversion: Diversion | None) -> Iterator[None]:
    """Divert the block's calls. With None, they reach the cluster."""
    token = current.set(diversion)
    try:
        yield
    finally:
        current.reset(token)
