"""Gives all commands their common options, their client and the form of their output.

The group sets them; `--namespace` and `-o` may also stand after the command's name.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from statehouse import config
from statehouse.cli import output
from statehouse.config import DEFAULT_NAMESPACE, DEFAULT_TIMEOUT_S
from statehouse.errors import InvalidRequestError, NotFoundError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from statehouse._sync.client import Statehouse
    from statehouse.models.events import ReplayEvent

OUTPUTS = ("table", "json")

ACTOR = "statehousectl"
"""Who the events of this program say made them."""

Function = TypeVar("Function", bound=Callable[..., Any])
Item = TypeVar("Item")

Point = int | datetime | str
"""A point of history, as `point` reads it."""


@dataclass
class Settings:
    """One invocation's settings; `url` may list several endpoints, separated by commas."""

    url: str | None = None
    credentials: str | None = None
    namespace: str = DEFAULT_NAMESPACE
    timeout_s: float = DEFAULT_TIMEOUT_S
    output: str = "table"
    reason: str = ""

    @property
    def json(self) -> bool:
        return self.output == "json"

    @property
    def about(self) -> dict[str, Any]:
        """Who changes something, and why, as the client's methods take it."""
        return {"actor": ACTOR, "reason": self.reason}

    @cached_property
    def client(self) -> Statehouse:
        """A client that is closed when the command ends."""
        client = self.new_client(self.url)
        if sys.stderr.isatty():
            output.show_log()
        return click.get_current_context().with_resource(client)

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The nodes that clients are led to by these settings."""
        return config.resolve(self.url, None, None, {}, self.credentials).endpoints

    def new_client(self, url: str | None) -> Statehouse:
        """A client of its own for these nodes; whoever asks for it closes it."""
        return open_client(url, self.namespace, self.timeout_s, self.credentials)

    def check_known(self, agent: str) -> None:
        """Refuses an agent without any event: a mistyped name must not pass for an empty agent."""
        if next(self.client.replay(agent, limit=1), None) is None:
            raise NotFoundError(
                f"agent {agent!r} of namespace {self.namespace!r} was never written to; check the "
                "names"
            )

    def show(self, document: Any, text: str) -> None:
        """Writes the document for programs, or the text for people."""
        if self.json:
            output.json_document(document)
        else:
            output.line(text)

    def show_commit(self, done: str, commit_ts: int) -> None:
        """Says what was done, and by which commit."""
        self.show({"commit_ts": commit_ts}, f"{done}: commit_ts {commit_ts}")

    def show_table(
        self,
        headers: Sequence[str],
        items: Sequence[Item],
        row: Callable[[Item], Iterable[object]],
        nothing: str = "",
    ) -> None:
        """Writes the items as a list for programs, or a row for each; `nothing`: there are none."""
        if self.json or (nothing and not items):
            self.show(items, nothing)
        else:
            output.table(headers, [list(row(item)) for item in items])

    def entries(
        self, events: Iterable[ReplayEvent], verbose: bool = False
    ) -> Iterable[ReplayEvent | str]:
        """The events for programs; for people a text for each operation."""
        from statehouse.models.events import format_event_pretty, format_event_verbose

        if self.json:
            return events
        texts_of = format_event_verbose if verbose else format_event_pretty
        return chain.from_iterable(map(texts_of, events))


class WrongSetting(click.ClickException):
    """An option or a variable of the environment is wrong, whatever the command."""

    exit_code = 2


def open_client(
    url: str | None, namespace: str, timeout_s: float, credentials: str | None = None
) -> Statehouse:
    """The one place where the CLI makes clients; tests put their own here."""
    from statehouse._sync.client import Statehouse

    try:
        return Statehouse(url, namespace, timeout_s, credentials=credentials, tracing=False)
    except InvalidRequestError as error:
        raise WrongSetting(output.plain(str(error))) from None


def command(
    *arguments: str, group: click.Group | None = None, name: str | None = None, scope: bool = True
) -> Callable[[Callable[..., None]], click.Command]:
    """Makes a command that gets the settings and these arguments, and takes -o after its name.

    scope: it takes --namespace there, too.
    """

    def decorate(function: Callable[..., None]) -> click.Command:
        function = output_option(click.pass_obj(function))
        if scope:
            function = namespace_option(function)
        for argument in reversed(arguments):
            function = click.argument(argument)(function)
        return (group.command if group else click.command)(name)(function)

    return decorate


def _setting(*names: str, **attributes: Any) -> Callable[[Function], Function]:
    """An option that replaces the setting of its name."""

    def replace(context: click.Context, option: click.Parameter, value: str | None) -> None:
        if value is not None:
            setattr(context.obj, str(option.name), value)

    return click.option(*names, expose_value=False, callback=replace, **attributes)


namespace_option = _setting("--namespace", help="The namespace.")
output_option = _setting(
    "-o",
    "--output",
    type=click.Choice(OUTPUTS),
    help="For people, or for programs.",
)
reason_option = _setting("--reason", help="Why; kept with the event.")


def point(text: str) -> Point:
    """A commit_ts, a moment in ISO 8601 with its time zone, or a label; an option's type for click.

    BadParameter, which click shows as wrong usage, for any other text.
    """
    if text.isascii() and text.isdigit():
        return int(text)
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        if not text:
            raise click.BadParameter("an empty text names no point") from None
        return text
    if moment.tzinfo is None:
        raise click.BadParameter(f"{text!r} has no time zone: in UTC it is {moment.isoformat()}Z")
    return moment


_UNITS_S = {"h": 3600, "d": 24 * 3600, "w": 7 * 24 * 3600}


def duration(text: str) -> int:
    """The seconds of a duration such as 12h, 30d or 8w; an option's type for click."""
    if text[:-1].isdigit() and text[-1:] in _UNITS_S:
        return int(text[:-1]) * _UNITS_S[text[-1]]
    raise click.BadParameter(f"{text!r} is no duration; write 12h, 30d or 8w")


def at_option(explained: str) -> Callable[[Function], Function]:
    """The option --at of commands that look at one point of history."""
    return click.option(
        "--at", type=point, help=f"{explained}: a commit_ts, a time in ISO 8601, or a label."
    )


def check_one_point(options: dict[str, Any]) -> None:
    """Refuses --at beside --version."""
    if options["at"] is not None and options["version"] is not None:
        raise click.UsageError("--at and --version each name a point: give one of them")


start_option = click.option("--start-ts", type=point, help="From this point on, itself included.")
version_option = click.option(
    "--version", type=click.IntRange(min=1), help="This version of the key."
)
existing_file = click.Path(exists=True, dir_okay=False, path_type=Path)
preview_option = click.option(
    "--preview-bytes", type=click.IntRange(0), help="Cut longer values, and tell their size."
)
prefix_option = click.option("--prefix", default="", help="Only keys with this prefix.")
verbose_option = click.option("--verbose", is_flag=True, help="With ids and whole values.")
