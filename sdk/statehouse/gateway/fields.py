"""Request fields that several calls share."""

import re
from datetime import datetime
from typing import Annotated, Final

import msgspec

from statehouse import AsyncStatehouse, InvalidRequestError
from statehouse.gateway.call import Body, Count
from statehouse.models.events import MetadataFields
from statehouse.models.state import At

Point = Annotated[
    Count | str | None,
    msgspec.Meta(description="A commit_ts, an RFC 3339 time with an offset, or a label."),
]

Limit = Annotated[int, msgspec.Meta(ge=1, le=1000, description="The size of a page.")]

_TIME: Final = re.compile(r"\d{4}-\d\d-\d\d[Tt ]\d\d:")


def point(at: int | str | None) -> At | None:
    """Convert a `Point` for the SDK. No label looks like a time."""
    if not (isinstance(at, str) and _TIME.match(at)):
        return at
    try:
        return msgspec.convert(at, Annotated[datetime, msgspec.Meta(tz=True)])  # type: ignore[no-any-return]
    except ValueError:
        raise InvalidRequestError(
            f"{at!r:.60} is not a time with an offset, such as 2026-01-31T12:00:00Z"
        ) from None


async def commit_at(client: AsyncStatehouse, agent_id: str, at: int | str | None) -> int:
    """Resolve a point, which even an empty result must report."""
    return at if isinstance(at, int) else int((await client.as_of(point(at), agent_id)).commit_ts)


class Write(Body, kw_only=True):
    """The base class of requests that commit: who writes, and why."""

    actor: str = ""
    reason: str = ""
    run_id: str = ""
    tool_call_id: str = ""
    caused_by: list[Count] = msgspec.field(default_factory=list)
    extra: dict[str, str] = msgspec.field(default_factory=dict)

    def commit_metadata(self) -> MetadataFields:
        """Return the keyword arguments for a method of the client."""
        return {
            "actor": self.actor,
            "reason": self.reason,
            "run_id": self.run_id,
            "tool_call_id": self.tool_call_id,
            "caused_by": self.caused_by,
            "extra": self.extra,
        }
