"""Client management shared by all integrations.

Integration logic is written once, as `async def` against `AsyncStatehouse`. Synchronous callers run
the same coroutines in their own thread, over the blocking transport, without an event loop (see
`InlineSession`). All reads are verified.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from os import PathLike
from pathlib import Path
from secrets import token_hex
from typing import Any, Final, Self, TypeAlias, TypeVar, TypeVarTuple, cast

from statehouse import AsyncStatehouse, Head, InvalidRequestError, Statehouse
from statehouse._shared.threads import in_thread, wait_for_thread
from statehouse.integrations._base.awaitables import OptionalCoroutine
from statehouse.integrations._base.bridge import (
    config_of,
    inline_view,
    new_async_client,
    new_blocking_client,
    run_inline,
    without_root_spans,
)

Result = TypeVar("Result")
Client = TypeVar("Client")
AnyClient = TypeVar("AnyClient", Statehouse, AsyncStatehouse)
Arguments = TypeVarTuple("Arguments")

ClientOrUrl: TypeAlias = Statehouse | AsyncStatehouse | str | PathLike[str] | Sequence[str] | None
"""A client, `host:port` URLs, a data directory, or None for the defaults of `Statehouse()`."""


class Clients:
    """One blocking client for all threads, and one asyncio client for all event loops.

    A client that the caller passed in is used for the matching calls (sync or async) and is never
    closed. Any other is created on first use, with the settings that the constructor resolved.
    """

    def __init__(
        self, client: ClientOrUrl = None, *, head_file: HeadFile | None = None, **options: Any
    ) -> None:
        self._head_file = head_file
        self._caller_client = None if isinstance(client, str | PathLike | Sequence) else client
        if self._caller_client is not None and not hasattr(client, "begin_transaction"):
            raise InvalidRequestError(
                f"expected a Statehouse client, a URL or a directory, got a {type(client).__name__}"
            )
        if self._caller_client is not None and options:
            raise InvalidRequestError(
                f"cannot combine an existing client with {', '.join(options)};"
                " configure the client instead, or pass a URL"
            )
        self._config = config_of(self._caller_client or Statehouse(cast("Any", client), **options))
        self._blocking: Statehouse | None = None
        self._inline: AsyncStatehouse | None = None
        self._aio: AsyncStatehouse | None = None
        self._lock = threading.RLock()

    @property
    def blocking(self) -> Statehouse:
        """The client for synchronous callers."""
        if isinstance(self._caller_client, Statehouse):
            return self._wrapped(self._caller_client)
        with self._lock:
            if self._blocking is None:
                self._blocking = self._wrapped(new_blocking_client(self._config))
            return self._blocking

    @property
    def aio(self) -> AsyncStatehouse:
        """The client for asyncio callers."""
        if self._caller_client is not None and not isinstance(self._caller_client, Statehouse):
            return self._wrapped(self._caller_client)
        with self._lock:
            if self._aio is None:
                self._aio = self._wrapped(new_async_client(self._config))
            return self._aio

    def _wrapped(self, client: AnyClient) -> AnyClient:
        return verifying(without_root_spans(client), self._head_file)

    def run(
        self,
        operation: Callable[[AsyncStatehouse, *Arguments], Coroutine[Any, Any, Result]],
        *arguments: *Arguments,
    ) -> Result:
        """Run `operation(client, *arguments)` in this thread. It may await only the client."""
        with self._lock:
            if self._inline is None:
                self._inline = verifying(inline_view(self.blocking), self._head_file)
            client = self._inline
        return run_inline(operation(client, *arguments))

    def close(self) -> None:
        """Close the blocking client, unless the caller passed it in."""
        with self._lock:
            client, self._blocking, self._inline = self._blocking, None, None
        if client is not None:
            wait_for_thread(client.close)

    async def aclose(self) -> None:
        """Close both clients, unless the caller passed them in."""
        with self._lock:
            client, self._aio = self._aio, None
        if client is not None:
            await client.close()
        if self._blocking is not None:
            await in_thread(self.close)  # It may wait for an embedded node to exit.


class ClientOwner:
    """Base class of the integrations: a context manager that closes the clients it created."""

    _clients: Clients

    @property
    def _client(self) -> AsyncStatehouse:
        return self._clients.aio

    def close(self) -> OptionalCoroutine[None]:
        """Close the connections of synchronous calls. Awaiting the result is the same as `aclose`.

        A client that you passed in stays open.
        """
        self._clients.close()
        return OptionalCoroutine(self.aclose)

    async def aclose(self) -> None:
        """Like `close`, and also close the connections of asyncio calls."""
        await self._clients.aclose()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._clients.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


_VERIFIED_METHODS: Final = {
    "begin_transaction",
    "get",
    "get_many",
    "get_state",
    "history",
    "list_keys",
    "read",
    "recent_keys",
    "scan_prefix",
    "search",
    "snapshot",
    "transact",
}


def verifying(client: Client, head_file: HeadFile | None = None) -> Client:
    """Wrap a client so that all its reads are verified, including those in transactions.

    With `head_file`, reads outside transactions also check that history contains the saved commit.
    """
    return cast("Client", _VerifyingClient(client, head_file))


class _VerifyingClient:
    def __init__(self, client: object, head_file: HeadFile | None) -> None:
        self._client = client
        self._head_file = head_file

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._client, name)
        if name not in _VERIFIED_METHODS:
            return method
        if self._head_file is None or name in ("begin_transaction", "transact"):
            return partial(method, verified=True)
        return partial(method, verified=self._head_file.head or True)


class HeadFile:
    """An application's latest commit, saved outside the cluster in order to detect a rollback."""

    def __init__(self, path: str | PathLike[str]) -> None:
        self._path = wait_for_thread(Path(path).absolute)
        self._lock = threading.Lock()
        self.head = wait_for_thread(self._read)
        """None until a commit has been saved."""

    def _read(self) -> Head | None:
        if not self._path.exists():
            return None
        try:
            fields = json.loads(self._path.read_text("utf-8"))
            return Head(fields["commit_ts"], bytes.fromhex(fields["chain_hash"]))
        except (KeyError, TypeError, ValueError):
            raise InvalidRequestError(
                f"{self._path} is not a valid head file, so a rollback of the cluster cannot be"
                " detected; restore it from a copy, or delete it to trust the current history"
            ) from None

    def advance(self, head: Head) -> None:
        """Save a head, unless a later one is already saved."""
        with self._lock:
            # Other processes may share the file.
            for saved in (self.head, self._read()):
                if saved is not None and saved.commit_ts >= head.commit_ts:
                    self.head = saved
                    return
            fields = {"commit_ts": head.commit_ts, "chain_hash": head.chain_hash.hex()}
            temporary = self._path.with_name(f"{self._path.name}.{token_hex(4)}")
            temporary.write_text(json.dumps(fields), "utf-8")
            temporary.replace(self._path)
            self.head = head
