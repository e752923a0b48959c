"""Merges one agent into another: shows what would be written, and asks about each conflict."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Any

from starlette.responses import RedirectResponse

from statehouse import InvalidRequestError, StatehouseError, UnavailableError
from statehouse._merge.three_way import union
from statehouse.console.forms import metadata, read_form, seen

if TYPE_CHECKING:
    from starlette.responses import Response

    from statehouse.console.request_context import Visit
    from statehouse.models.merge import Resolver


async def show(visit: Visit) -> Response:
    """The form with its choices, or what came of it."""
    source, target = visit.text("source"), visit.text("target")
    client = visit.console.client
    if not visit.console.nodes.has_majority:
        raise UnavailableError(
            "most nodes do not answer, and only with them can a merge be worked out; to compare the"
            " two works all the same"
        )
    form: dict[str, str] = {}
    error = ""
    if visit.request.method == "POST":
        try:
            form = await read_form(visit)
            about = metadata(visit, form)
            merged = await client.merge(source, target, resolve=_resolver(form), **about)
        except StatehouseError as refused:
            error = str(refused)
        else:
            await seen(visit, merged.commit_ts)
            return RedirectResponse(visit.link("agent", id=target), 303)
    plan = await client.merge(source, target, dry_run=True, namespace=visit.namespace)
    status = 409 if error else 200
    return visit.page(
        "merge.html", status=status, choice=_choice, error=error, form=form, plan=plan
    )


def _choice(word: str, target: Any, source: Any) -> str:
    """What the form sends for a choice between these two values, and for no other two."""
    return f"{word} {hashlib.sha256(repr((target, source)).encode()).hexdigest()}"


def _resolver(form: dict[str, str]) -> Resolver:
    """Decides each conflict as the form says; it knows none that came up since."""

    def resolve(key: str, base: Any, ours: Any, theirs: Any) -> Any:
        chosen = form.get(f"choose {key}", "")
        word = chosen.partition(" ")[0]
        if word and chosen != _choice(word, ours, theirs):
            raise InvalidRequestError(f"{key} has changed since you chose: choose again")
        match word:
            case "source":
                return theirs
            case "target":
                return ours
            case "both" if isinstance(ours, list) and isinstance(theirs, list):
                return union(base if isinstance(base, list) else [], ours, theirs)
        raise InvalidRequestError(f"choose what {key} shall be")

    return resolve
