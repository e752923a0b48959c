"""Shared by all integrations: clients that verify what they read, for threads and event loops."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from functools import partial
from pathlib import Path
from secrets import token_hex
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar, cast

from statehouse import AsyncStatehouse, Head, InvalidRequestError, Statehouse

if TYPE_CHECKING:
    from collections.abc import Sequence
    from os import PathLike

Result = TypeVar("Result")
Client = TypeVar("Client")

Plan = Generator[Any, Any, Result]
"""The body of a method: it yields each call of its client, ``row = yield client.get_state(...)``.

A `Statehouse` has made the call by then; what an `AsyncStatehouse` returned is awaited.
"""


def run(steps: Plan[Result]) -> Result:
    """Runs a plan that was given a `Statehouse`, and returns its result."""
    answer = None
    while True:
        try:
            call = steps.send(answer)
        except StopIteration as end:
            result: Result = end.value
            return result
        answer = list(call) if isinstance(call, Iterator) else call


async def arun(steps: Plan[Result]) -> Result:
    """Runs a plan that was given an `AsyncStatehouse`, and returns its result."""
    resume: Callable[[], Any] = partial(next, steps)
    while True:
        try:
            call = resume()
        except StopIteration as end:
            result: Result = end.value
            return result
        try:
            answer = await (_collected(call) if isinstance(call, AsyncIterator) else call)
        except Exception as error:
            resume = partial(steps.throw, error)
        else:
            resume = partial(steps.send, answer)


class Clients:
    """One `Statehouse` for all threads, and an `AsyncStatehouse` for each event loop.

    All they read is verified.
    """

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        kept: KeptHead | None = None,
        **options: Any,
    ) -> None:
        """url, options: as `Statehouse` takes them. kept: as `verifying` takes it."""
        self._kept = kept
        self._make = partial(Statehouse, url, **options)
        self._make_async = partial(AsyncStatehouse, url, **options)
        self._client: Statehouse | None = None
        self._by_loop: dict[asyncio.AbstractEventLoop, AsyncStatehouse] = {}
        self._lock = threading.Lock()

    @property
    def blocking(self) -> Statehouse:
        """The client for synchronous callers."""
        with self._lock:
            if self._client is None:
                self._client = verifying(self._make(), self._kept)
            return self._client

    @property
    def awaiting(self) -> AsyncStatehouse:
        """The client of the running event loop."""
        loop = asyncio.get_running_loop()
        with self._lock:
            if loop not in self._by_loop:
                # Nobody closes the clients of loops that have ended, as those of asyncio.run.
                for closed in [other for other in self._by_loop if other.is_closed()]:
                    del self._by_loop[closed]
                self._by_loop[loop] = verifying(self._make_async(), self._kept)
            return self._by_loop[loop]

    def run(self, plan: Callable[..., Plan[Result]], *arguments: Any) -> Result:
        """Runs ``plan(client, *arguments)`` and returns its result."""
        return run(plan(self.blocking, *arguments))

    async def arun(self, plan: Callable[..., Plan[Result]], *arguments: Any) -> Result:
        """Runs the plan as `run` does, on the running event loop."""
        return await arun(plan(self.awaiting, *arguments))

    def close(self) -> None:
        """Closes the client for threads."""
        with self._lock:
            client, self._client = self._client, None
        if client is not None:
            client.close()

    async def aclose(self) -> None:
        """Closes the client of the running event loop, and the one for threads."""
        client = self._by_loop.pop(asyncio.get_running_loop(), None)
        if client is not None:
            await client.close()
        self.close()


class Connected:
    """The base of all that use `Clients`: ``with``, or `close`, ends their connections."""

    _clients: Clients

    def close(self) -> None:
        self._clients.close()

    async def aclose(self) -> None:
        await self._clients.aclose()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


async def _collected(stream: AsyncIterator[Any]) -> list[Any]:
    return [item async for item in stream]


_READS: Final = {
    "begin_transaction",
    "get",
    "get_many",
    "get_state",
    "history",
    "list_keys",
    "read",
    "scan_prefix",
    "snapshot",
    "transact",
}


def verifying(client: Client, kept: KeptHead | None = None) -> Client:
    """The same client, but all it reads is verified, in transactions, too.

    kept: history must hold the commit that was kept there.
    """
    return cast("Client", _Verifying(client, kept))


class _Verifying:
    def __init__(self, client: Any, kept: KeptHead | None) -> None:
        self._client = client
        self._kept = kept

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._client, name)
        if name not in _READS:
            return method
        if self._kept is None or name in ("begin_transaction", "transact"):
            return partial(method, verified=True)
        return partial(method, verified=self._kept.head or True)


class KeptHead:
    """The last commit of a program, kept in a file: outside of the cluster, it shows a rollback."""

    def __init__(self, path: str | PathLike[str]) -> None:
        self._path = Path(path)
        self._lock = threading.Lock()
        self.head = self._read()
        """None: nothing was kept yet."""

    def _read(self) -> Head | None:
        if not self._path.exists():
            return None
        try:
            told = json.loads(self._path.read_text("utf-8"))
            return Head(told["commit_ts"], bytes.fromhex(told["chain_hash"]))
        except (KeyError, TypeError, ValueError):
            raise InvalidRequestError(
                f"{self._path} holds no head, so nothing shows whether the cluster was set back:"
                " bring back its copy, or remove it to begin anew"
            ) from None

    def keep(self, head: Head) -> None:
        """Replaces the head that is kept, if this one is later."""
        with self._lock:
            # Other programs may keep theirs in the same file.
            for known in (self.head, self._read()):
                if known is not None and known.commit_ts >= head.commit_ts:
                    self.head = known
                    return
            told = {"commit_ts": head.commit_ts, "chain_hash": head.chain_hash.hex()}
            new = self._path.with_name(f"{self._path.name}.{token_hex(4)}")
            new.write_text(json.dumps(told), "utf-8")
            new.replace(self._path)
            self.head = head
