"""Options, the client and output helpers shared by all commands.

The root command creates the settings. Its options may also follow a subcommand.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cached_property, wraps
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

import click
from click.core import ParameterSource

from statehouse import config
from statehouse._shared import suggestions
from statehouse._shared.command_line import (
    TEXT_OR_EMPTY,
    Command,
    MayBeEmpty,
    UserPath,
    require_database,
)
from statehouse._values.formatting import format_ts
from statehouse._values.times import SECONDS_PER_UNIT, time_in, unix_time_in
from statehouse.cli.common import output
from statehouse.config import DEFAULT_NAMESPACE, DEFAULT_TIMEOUT_S
from statehouse.errors import InvalidRequestError, NotFoundError, PermissionDeniedError

if TYPE_CHECKING:
    from statehouse._client.blocking.client import Statehouse
    from statehouse.models.events import ReplayEvent


OUTPUTS = ("table", "json")

ACTOR = "statehousectl"
"""The actor recorded in commits made by the CLI."""

Function = TypeVar("Function", bound=Callable[..., Any])
Item = TypeVar("Item")

Point = int | datetime | str
"""A point in history: a commit number, a timestamp or a label."""


@dataclass
class Settings:
    """The settings of one invocation. `url` is a comma-separated list of endpoints."""

    url: str | None = None
    credentials: str | None = None
    namespace: str = DEFAULT_NAMESPACE
    timeout_s: float = DEFAULT_TIMEOUT_S
    output: str = "table"
    reason: str = ""
    with_before: bool = False
    """Whether the lines of `entries` end with the previous value."""
    may_create_database: bool = False
    """Whether `url` may be a directory that holds no database yet."""

    @property
    def json(self) -> bool:
        return self.output == "json"

    @property
    def metadata(self) -> dict[str, Any]:
        """The actor and reason to record, as keyword arguments for client methods."""
        return {"actor": ACTOR, "reason": self.reason}

    @property
    def credentials_file(self) -> str | None:
        """The credentials for a client: a path, "" for none, or None for the environment's."""
        # The file may name the cluster, so without it the command would go to another one.
        if self.credentials == "" and not self.url:
            raise InvalidSettingError(
                "--credentials is empty; nothing was done. Is a shell variable unset? To connect"
                " without credentials, also pass --url."
            )
        return self.credentials

    @cached_property
    def client(self) -> Statehouse:
        """A client that is closed when the command ends."""
        client = self.new_client(self.url)
        if sys.stderr.isatty():
            output.show_log()
        return click.get_current_context().with_resource(client)

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The configured endpoints, from `url` or the credentials file."""
        return config.resolve(self.url, None, None, {}, self.credentials_file).endpoints

    def new_client(self, url: str | None) -> Statehouse:
        """Create a separate client for `url`. The caller must close it."""
        from statehouse._client.blocking.client import Statehouse

        try:
            if not self.may_create_database:
                require_database(config.directory_of(url))
            return Statehouse(
                url,
                self.namespace,
                self.timeout_s,
                credentials=self.credentials_file,
                tracing=False,
            )
        except InvalidRequestError as error:
            raise InvalidSettingError(output.escape(str(error))) from None

    def agent_text(self, agent: str) -> str:
        """Name an agent with its namespace, which is often the reason why a key is not found."""
        return f"agent {agent!r} in namespace {self.namespace!r}"

    def require_agent(self, agent: str) -> None:
        """Raise NotFoundError if the agent has no events, so a typo is not taken for no data."""
        # Not at the top, where it would slow the start of every command.
        from statehouse.conversations._threads.existence import require_agent

        require_agent(self.client, agent)

    def require_readable(self) -> None:
        """Raise PermissionDeniedError if a list is empty only because the user may read nothing."""
        from statehouse.conversations._threads.existence import require_readable

        require_readable(self.client)

    def show(self, document: Any, text: str) -> None:
        """Print `document` with `-o json`, otherwise `text`."""
        if self.json:
            output.json_document(document)
        else:
            output.line(text)

    def show_commit(self, summary: str, commit_ts: int) -> None:
        """Print the result of a command that made one commit."""
        self.show({"commit_ts": commit_ts}, f"{summary}: commit {commit_ts}")

    def show_table(
        self,
        headers: Sequence[str],
        items: Sequence[Item],
        row: Callable[[Item], Iterable[object]],
        empty: str = "",
    ) -> None:
        """Print the items as a JSON list or as a table; print `empty`, if given, for no items."""
        if self.json or (empty and not items):
            self.show(items, empty)
        else:
            output.table(headers, [list(row(item)) for item in items])

    def compared_bytes(self) -> int:
        """Return the `preview_bytes` for a list of changes. Large values are then not fetched."""
        from statehouse._client.session.downloads import without_large_previews
        from statehouse.models.diff import COMPARED_BYTES_MAX

        click.get_current_context().with_resource(without_large_previews())
        return COMPARED_BYTES_MAX

    def event_options(
        self, verbose: bool = False, preview_bytes: int | None = None
    ) -> dict[str, Any]:
        """Return the options of a replay or a watch whose events are passed to `entries`."""
        if self.json or verbose:
            return {}
        if preview_bytes is None:
            preview_bytes = self.compared_bytes()
        return {"with_before": True, "preview_bytes": preview_bytes}

    def entries(
        self, events: Iterable[ReplayEvent], verbose: bool = False
    ) -> Iterable[ReplayEvent | str]:
        """Return the events themselves with `-o json`, otherwise one string per operation."""
        from statehouse.conversations._threads.redaction import for_display
        from statehouse.models.events import format_event_changes, format_event_verbose

        events = map(for_display, events)
        if self.json:
            return events
        if verbose:
            return chain.from_iterable(map(format_event_verbose, events))
        return chain.from_iterable(
            format_event_changes(event, with_before=self.with_before) for event in events
        )


class InvalidSettingError(click.ClickException):
    """A global option or environment variable is invalid."""

    exit_code = 2


class CredentialsFile(MayBeEmpty, UserPath):
    """The type of `--credentials`, for which "" means none; see `Settings.credentials_file`."""

    def __init__(self) -> None:
        super().__init__(dir_okay=False)


class CommitTs(click.IntRange):
    """The click type of a commit number, where no other kind of point is accepted."""


def command(
    *arguments: str,
    group: click.Group | None = None,
    name: str | None = None,
    namespaced: bool = True,
) -> Callable[[Callable[..., None]], click.Command]:
    """Define a command that receives the settings and the named positional arguments.

    It accepts `-o` and the connection options, and also `--namespace` if `namespaced` is true.
    """

    def decorate(function: Callable[..., None]) -> click.Command:
        function = _with_target(_with_commit_check(function))
        if namespaced:
            function = _with_namespace_check(function)
        function = connection_options(output_option(click.pass_obj(function)))
        if namespaced:
            function = namespace_option(function)
        for argument in reversed(arguments):
            function = click.argument(argument)(function)
        return (group.command if group else click.command)(name, cls=Command)(function)

    return decorate


def creates_database(function: Callable[..., None]) -> Callable[..., None]:
    """Let a command that adds data create the database, if its URL is a directory without one."""

    @wraps(function)
    def creating(settings: Settings, *arguments: Any, **options: Any) -> None:
        settings.may_create_database = True
        function(settings, *arguments, **options)

    return creating


def _with_target(function: Callable[..., None]) -> Callable[..., None]:
    """Let the commands that a command suggests act on its cluster and namespace."""

    @wraps(function)
    def targeted(settings: Settings, **options: Any) -> None:
        target = suggestions.Target(settings.url, settings.credentials, settings.namespace)
        with suggestions.about(target):
            function(settings, **options)

    return targeted


def _with_namespace_check(function: Callable[..., None]) -> Callable[..., None]:
    """Check STATEHOUSE_NAMESPACE, unless a --namespace before or after the command overrides it."""

    @wraps(function)
    def checked(settings: Settings, **options: Any) -> None:
        context = click.get_current_context()
        sources = {
            each.get_parameter_source("namespace") for each in (context, context.find_root())
        }
        if ParameterSource.ENVIRONMENT in sources and ParameterSource.COMMANDLINE not in sources:
            try:
                config.namespace_in(settings.namespace)
            except InvalidRequestError as error:
                raise InvalidSettingError(output.escape(str(error))) from None
        function(settings, **options)

    return checked


def _with_commit_check(function: Callable[..., None]) -> Callable[..., None]:
    """Check a command's commit numbers. A click type cannot, because `--url` may come after it."""

    @wraps(function)
    def checked(settings: Settings, **options: Any) -> None:
        for parameter in click.get_current_context().command.params:
            takes_time = getattr(parameter.type, "func", None) is point
            if takes_time or isinstance(parameter.type, CommitTs):
                refuse_unix_time(settings, options[str(parameter.name)], takes_time=takes_time)
        function(settings, **options)

    return checked


def refuse_unix_time(settings: Settings, value: Point | None, *, takes_time: bool = True) -> None:
    """Raise BadParameter for a number that is a plausible Unix time, and no plausible commit_ts."""
    if not isinstance(value, int) or (time := unix_time_in(value)) is None:
        return
    # A range may reach beyond the last commit, and a busy store does get to such numbers.
    last_commit_ts = settings.client.head().commit_ts
    if value <= 2 * last_commit_ts:
        return
    typed_time = f"{time:%Y-%m-%dT%H:%M:%SZ}"
    advice = f"To pass that time, write {typed_time}"
    if not takes_time:
        advice = f"To find the commits up to that time, use `replay --end-ts {typed_time}`"
    raise click.BadParameter(
        f"{value} looks like a Unix time, but a number is a commit number, and the last one is"
        f" {last_commit_ts}. {advice}"
    )


def key_or_memory(function: Callable[..., None]) -> Callable[..., None]:
    """Add the arguments AGENT and KEY. A single argument is the name of a memory instead."""

    @click.argument("agent")
    @click.argument("key", required=False)
    @wraps(function)
    def with_address(settings: Settings, agent: str, key: str | None, **options: Any) -> None:
        function(settings, *key_address(agent, key), **options)

    hint = "A memory's name, such as memories/u217/address, can replace AGENT and KEY."
    with_address.__doc__ = f"{inspect.getdoc(function)}\n\n{hint}"
    return with_address


def key_address(agent: str, key: str | None) -> tuple[str, str]:
    """Return an agent and its key. Without a key, `agent` is the name of a memory."""
    if key is not None:
        return agent, key
    if "/" not in agent:
        raise click.UsageError("Missing argument 'KEY'.")
    from statehouse.memories.store_layout import memory_address

    return memory_address(agent)


def _setting(*names: str, **attributes: Any) -> Callable[[Function], Function]:
    """Define an option that overrides the field of `Settings` with the same name."""

    def replace(context: click.Context, option: click.Parameter, value: str | None) -> None:
        if value is not None:
            setattr(context.obj, str(option.name), value)

    return click.option(*names, expose_value=False, callback=replace, **attributes)


namespace_option = _setting("--namespace", help="Namespace to use.")
output_option = _setting(
    "-o",
    "--output",
    type=click.Choice(OUTPUTS),
    help="Output format.",
)
reason_option = _setting("--reason", type=TEXT_OR_EMPTY, help="Reason to record with the commit.")
permanent_reason_option = _setting(
    "--reason",
    type=TEXT_OR_EMPTY,
    help="Reason to record with the commits. It is permanent, so keep personal data out of it.",
)
partial_names_option = click.option(
    "--partial-names",
    is_flag=True,
    help="Let --prefix end within a name, so that user-1 also matches user-10.",
)


def connection_options(function: Function) -> Function:
    """Accept the root command's connection options. Only the root command's help lists them."""
    for option in (
        _setting("--address", "--url", "url", hidden=True),
        _setting("--credentials", type=CredentialsFile(), hidden=True),
        _setting("--timeout", "timeout_s", type=click.FloatRange(0, min_open=True), hidden=True),
    ):
        function = option(function)
    return function


def point(text: str) -> Point:
    """Parse a commit number, an ISO 8601 date or time, an age such as "1h ago", or a label.

    It is a click type.
    """
    if not text:
        raise click.BadParameter("expected a commit number, a timestamp or a label")
    if text.isascii() and text.isdigit():
        return int(text)
    try:
        return time_in(text, datetime.now(UTC)) or text
    except InvalidRequestError as error:
        raise click.BadParameter(str(error)) from None


def duration(text: str) -> int:
    """Parse a duration such as 12h, 30d or 8w into seconds (a click type).

    It rejects shorter units: in a retention rule, "6m" could be meant as months.
    """
    if text[:-1].isdigit() and text[-1:] in ("h", "d", "w"):
        seconds = int(text[:-1]) * SECONDS_PER_UNIT[text[-1]]
        if seconds < timedelta.max.total_seconds():
            return seconds
    raise click.BadParameter(f"{text!r} is not a valid duration; examples: 12h, 30d, 8w")


def at_option(description: str) -> Callable[[Function], Function]:
    """Define the `--at` option, whose help text starts with `description`."""
    option = click.option(
        "--at",
        type=point,
        help=f'{description}: a commit number, a date, a time, "1h ago" or a label.',
    )

    def decorate(function: Function) -> Function:
        @wraps(function)
        def with_note(*arguments: Any, **options: Any) -> None:
            if isinstance(options["at"], datetime):
                context = click.get_current_context()
                for agent in _named_agents(context.params):
                    note_commits_in_second(context.obj, agent, options["at"])
            function(*arguments, **options)

        return cast("Function", option(with_note))

    return decorate


def _named_agents(parameters: dict[str, Any]) -> list[str]:
    """Return the agents that a command's first argument can mean: itself, or a memory's agent."""
    name = parameters.get("agent") or parameters.get("source") or parameters.get("start") or ""
    if "/" in name and parameters.get("key", "") is None:
        with suppress(InvalidRequestError):
            return [name, key_address(name, None)[0]]
    return [name] if name else []


def note_commits_in_second(settings: Settings, agent: str, at: Point | None) -> None:
    """Name the commits that are printed with this time, but follow it by a fraction of a second."""
    if not isinstance(at, datetime) or at.microsecond:
        return
    start, end = at.replace(microsecond=1), at.replace(microsecond=999_999)
    try:
        commits = [
            event.commit_ts for event in settings.client.replay(agent, start, end, preview_bytes=0)
        ]
    except (InvalidRequestError, NotFoundError, PermissionDeniedError):
        return  # If that matters, the command itself reports it.
    if commits:
        more = f", as are {len(commits) - 1:,} more up to {commits[-1]}" if commits[1:] else ""
        output.note(
            f"{format_ts(at)} is just before commit {commits[0]}, which is later in that"
            f" second{more}. To include a commit, pass its number instead of the time."
        )


def check_one_point(options: dict[str, Any]) -> None:
    """Reject `--at` together with `--version`."""
    if options["at"] is not None and options["version"] is not None:
        raise click.UsageError("--at and --version are mutually exclusive")


start_option = click.option("--start-ts", type=point, help="Start at this point (inclusive).")
version_option = click.option(
    "--version", type=click.IntRange(min=1), help="Use this version of the key."
)
existing_file = UserPath(exists=True, dir_okay=False, path_type=Path)
preview_option = click.option(
    "--preview-bytes",
    type=click.IntRange(0),
    help="Truncate values to this many bytes and show their full size.",
)
prefix_option = click.option(
    "--prefix", type=TEXT_OR_EMPTY, default="", help="Only keys with this prefix."
)
"""For commands that only read, because an empty prefix selects all keys."""
wait_option = click.option(
    "--wait",
    type=click.FloatRange(0),
    default=600.0,
    show_default=True,
    metavar="SECONDS",
    help="After an erasure, how long to wait for all members to purge their disks.",
)
verbose_option = click.option("--verbose", is_flag=True, help="Show IDs and full values.")
