"""What a module of `calls` needs to declare a call of the HTTP API."""

import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Any, TypeVar, get_type_hints

import msgspec

from statehouse import AsyncStatehouse

Cached = TypeVar("Cached")

Count = Annotated[int, msgspec.Meta(ge=0, le=2**53 - 1)]
"""A commit_ts, a version or a size. These stay below 2**53, so JavaScript holds them exactly."""

Name = Annotated[str, msgspec.Meta(min_length=1)]
"""A namespace, an agent id or a key."""


class Body(msgspec.Struct, forbid_unknown_fields=True):
    """The base class of request bodies and their parts.

    A string in a request may hold half a surrogate pair; see `encoding`. Use no `msgspec.Raw`.
    """

    def vector_items(self) -> int:
        """Return how many of the request's JSON items are the numbers of vectors."""
        return 0


@dataclass(slots=True)
class Caller:
    """The sender of one request.

    Attributes:
        client: A client with the caller's token, in the namespace of the URL. Its commits store the
            request's `traceparent`.
        idempotency_key: The `Idempotency-Key` header. Pass it on unchanged: it may be a `RetryKey`.
        may_have_written: Whether an error must not claim that nothing was written. Each commit sets
            it. A handler does so only for writes that another task commits for it.
    """

    client: AsyncStatehouse
    _objects: dict[Callable[[AsyncStatehouse], Any], Any]
    idempotency_key: str | None = None
    may_have_written: bool = False

    def cached(self, factory: Callable[[AsyncStatehouse], Cached]) -> Cached:
        """Return `factory(client)`, shared by the requests with this token and namespace.

        The factory is the cache key, so pass a class or a module-level function. The object may be
        dropped between any two requests, and is never closed.
        """
        if factory not in self._objects:
            self._objects[factory] = factory(self.client)
        cached: Cached = self._objects[factory]
        return cached


@dataclass(frozen=True)
class Call:
    """One call: `POST /v1/{namespace}/{name}`.

    Attributes:
        name: The rest of the path, such as "state/get".
        handler: `async def handler(caller: Caller, request: Request) -> Response`. Its types and
            docstring are the OpenAPI entry. It raises the SDK's errors, or a `GatewayError`.
        writes: Whether it can write. The handler must then commit at most once for each
            `caller.idempotency_key`. Forks, merges, removals and erasures do so on their own; a
            transaction must be given the key. A handler that may skip a transaction takes its key
            first, with `_toolkit.repeats.take_key`.
    """

    name: str
    handler: Callable[[Caller, Any], Awaitable[Any]]
    writes: bool = False

    def __post_init__(self) -> None:
        request_type = self.request_type
        if not (isinstance(request_type, type) and issubclass(request_type, Body)):
            raise TypeError(
                f"the request of the call {self.name!r} is {request_type!r}; make it a subclass of"
                " statehouse.gateway.call.Body"
            )

    @cached_property
    def request_type(self) -> Any:
        _, request = inspect.signature(self.handler).parameters
        return get_type_hints(self.handler, include_extras=True)[request]

    @cached_property
    def response_type(self) -> Any:
        return get_type_hints(self.handler, include_extras=True)["return"]
