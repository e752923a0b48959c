"""Shows one key: its value with who set each field, why it is so, and its versions."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

from starlette.responses import Response

from statehouse import NotFoundError, json_diff
from statehouse.console.formatting import TEXT_LENGTH_MAX, text
from statehouse.console.provenance import reasons

if TYPE_CHECKING:
    from collections.abc import Sequence

    from statehouse import KeyVersion
    from statehouse.console.request_context import Visit

VERSIONS: Final = 30
COMMITS_EXPLAINED: Final = 200


async def show(visit: Visit) -> Response:
    """The page of a key, now or at a commit."""
    agent_id, key = visit.text("id"), visit.text("key")
    source = await visit.source()
    at = min(visit.number("at") or source.head, source.head)
    before = visit.number("before")
    versions, why = await asyncio.gather(
        source.versions(agent_id, key, at, before, VERSIONS, TEXT_LENGTH_MAX),
        source.explain(agent_id, key, at, COMMITS_EXPLAINED),
    )
    told = reasons(why)
    return visit.page(
        "key.html",
        agent_id=agent_id,
        at=visit.number("at"),
        blame=blame(versions),
        key=key,
        more=versions[-1].version if len(versions) == VERSIONS else None,
        paged=before is not None,
        reasons=told,
        untold=len(why.commits) - len({one.commit.commit_ts for one in told}),
        versions=versions,
    )


def blame(versions: Sequence[KeyVersion]) -> dict[str, KeyVersion]:
    """For each field of the newest value, the version since which it is so."""
    if not versions or not isinstance(versions[0].value, dict):
        return {}
    since: dict[str, KeyVersion] = {}
    for name, value in versions[0].value.items():
        for version in versions:
            was: Any = version.value if isinstance(version.value, dict) else {}
            if name not in was or json_diff(was[name], value):
                break
            since[name] = version
    return since


async def download(visit: Visit) -> Response:
    """The whole value as a file; it is never rendered."""
    agent_id, key = visit.text("id"), visit.text("key")
    found = await visit.console.client.get_state(
        agent_id, key, visit.namespace, version=visit.number("version"), stale=True
    )
    if not found.exists:
        raise NotFoundError(f"{agent_id}/{key} has no value there")
    is_raw = isinstance(found.value, bytes)
    content = found.value if isinstance(found.value, bytes) else text(found.value).encode()
    name = f"value-v{found.version}.{'bin' if is_raw else 'json'}"
    return Response(
        content,
        media_type="application/octet-stream",
        headers={"Content-Disposition": f'attachment; filename="{name}"'},
    )
