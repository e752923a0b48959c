"""Reads of values and history with options that the public client does not offer."""

from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final

from statehouse_proto.v2 import state_pb2 as state
from statehouse_proto.v2.history_pb2 import BlameRequest

from statehouse._client.aio.client import AsyncStatehouse
from statehouse._client.calls import (
    history,
    reads,
    replay,
    skims,
)
from statehouse._client.calls.skims import Skim as Skim
from statehouse._client.calls.skims import Skimmed as Skimmed
from statehouse._client.wire import decode, requests
from statehouse._toolkit.views import scope_of, session_of
from statehouse._values.codec import Encoded
from statehouse.models.events import ReplayEvent
from statehouse.models.history import FieldBlame
from statehouse.models.state import Get, Scan

ALL_VALUES: Final = 0
"""Makes a query of `read_changed` omit no value."""
NO_VALUES: Final = 2**64 - 1
"""Makes it omit them all."""


async def read_changed(
    client: AsyncStatehouse, queries: Iterable[tuple[Get | Scan, int]]
) -> list[Any]:
    """Like `client.read`, but each query has a commit_ts up to which values may be omitted.

    An omitted result is no `StateResult`, and has only `key`, `commit_ts` and `committed_at_us`.
    """
    request = scope_of(client).read_changed(queries)
    return (await session_of(client).run(reads.read_many, request))[0]


async def read_skimmed(
    client: AsyncStatehouse, queries: Sequence[tuple[Get | Skim, int]]
) -> list[Any]:
    """Like `read_changed`, but in order instead of from one snapshot. See `skims.read`."""
    request = skims.build(scope_of(client), queries)
    results: list[Any] = await session_of(client).run(skims.read, request)
    return results


async def read_encoded(
    client: AsyncStatehouse,
    queries: Iterable[Get | Scan],
    make_result: Callable[[str, Encoded, int, int], Any],
) -> list[Any]:
    """Like `client.read`, but leave the values encoded, which is cheaper for thousands of rows.

    See `decode.encoded_result_of` for the results.
    """
    result_of = partial(decode.encoded_result_of, make_result)
    request = scope_of(client).read_changed((query, ALL_VALUES) for query in queries)
    return (await session_of(client).run(reads.read_many, request, result_of))[0]


def replay_generation(
    client: AsyncStatehouse, agent_id: str, removed_at: int, end_ts: int | None, **options: Any
) -> AsyncGenerator[ReplayEvent, None]:
    """Like `client.replay`, for the agent that a commit removed. 0 means the one at `end_ts`."""
    scope = scope_of(client)
    fields = scope.read_fields(state.ReplayRequest.DESCRIPTOR.fields_by_name, {}) | options
    span = scope.span(None, end_ts)
    request = requests.replay(scope.namespace, agent_id, *span, removed_at=removed_at, **fields)
    events: AsyncGenerator[ReplayEvent, None] = session_of(client).iterate(replay.events, request)
    return events


async def blame_fields(
    client: AsyncStatehouse, agent_id: str, key: str, at: int, *, versions_max: int, bytes_max: int
) -> dict[str, FieldBlame]:
    """Like `client.blame` for one key. A bound or a large version also makes a field uncertain."""
    fields = {"key": key, "fields": True, "versions_max": versions_max, "bytes_max": bytes_max}
    request = scope_of(client).request(BlameRequest, {}, agent_id=agent_id, at=at, **fields)
    return await session_of(client).run(history.blame_fields, request)
