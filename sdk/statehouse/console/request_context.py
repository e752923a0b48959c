"""Reads one request, and makes its page from a template."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlencode

from jinja2 import Environment, PackageLoader, StrictUndefined
from starlette.responses import HTMLResponse

from statehouse import ABSENT
from statehouse.console import formatting, timeline
from statehouse.console.queries import before, open_source

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import datetime

    from starlette.requests import Request

    from statehouse import AsyncStatehouse
    from statehouse.console.live import Live
    from statehouse.console.nodes import Nodes
    from statehouse.console.queries import Source


@dataclass(frozen=True, slots=True, kw_only=True)
class Console:
    """What all requests share."""

    client: AsyncStatehouse
    nodes: Nodes
    lives: dict[str, Live]
    """By namespace."""
    now: Callable[[], datetime]
    actor: str = "console"
    """Who writes, unless the form says otherwise."""
    read_only: bool = False
    trace_url: str = ""


def _templates() -> Environment:
    found = Environment(
        loader=PackageLoader("statehouse.console"),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    found.globals |= {"ABSENT": ABSENT, "KEYS_TOLD": formatting.KEYS_TOLD}
    found.tests["inside"] = str.startswith
    for function in (
        before,
        formatting.fields,
        formatting.headline,
        formatting.hue,
        formatting.line,
        formatting.notable_size,
        formatting.span,
        formatting.text,
        formatting.trace_id,
        formatting.whole,
        timeline.bars_path,
    ):
        found.globals[function.__name__] = function
    return found


TEMPLATES: Final = _templates()


class Visit:
    """One request: its arguments, and the page that answers it."""

    def __init__(self, console: Console, request: Request) -> None:
        self.console = console
        self.request = request
        self.now = console.now()
        self.namespace = self.text("ns") or console.client.namespace
        self.head = 0
        """The commit that the page is read at; 0: none yet."""

    # -- Arguments ------------------------------------------------------------------------------

    def text(self, name: str) -> str:
        """An argument of the address; "": it is not there."""
        return str(self.request.query_params.get(name, ""))

    def texts(self, name: str) -> list[str]:
        """All arguments of this name."""
        return list(self.request.query_params.getlist(name))

    def number(self, name: str) -> int | None:
        """An argument that is a number; None: it is not there, or none."""
        return number_in(self.text(name))

    async def source(self) -> Source:
        """The cluster at its last commit, from which all of the page is read."""
        source = await open_source(self.console.client, self.namespace)
        self.head = source.head
        return source

    # -- Answers --------------------------------------------------------------------------------

    def link(self, page: str, /, **arguments: Any) -> str:
        """The address of a page with these arguments; those that are None or "" are left out."""
        if self.namespace != self.console.client.namespace:
            arguments["ns"] = self.namespace
        given = {name: one for name, one in arguments.items() if one not in (None, "", [])}
        return f"/{page}" + (f"?{urlencode(given, doseq=True)}" if given else "")

    def page(self, template: str, *, status: int = 200, **facts: Any) -> HTMLResponse:
        """Makes the page."""
        query = self.request.url.query
        html = TEMPLATES.get_template(template).render(
            address=self.request.url.path + (f"?{query}" if query else ""),
            ago=partial(formatting.ago, now=self.now),
            clock=partial(formatting.clock, now=self.now),
            console=self.console,
            read_at=self.head,
            link=self.link,
            namespace=self.namespace,
            nodes=self.console.nodes,
            path=self.request.url.path,
            **facts,
        )
        return HTMLResponse(formatting.visible(html), status, {"Cache-Control": "no-store"})


def number_in(text: str) -> int | None:
    """The number that the text is; None: it is none, or larger than any of a cluster."""
    return int(text) if text.isascii() and text.isdigit() and len(text) < 19 else None
