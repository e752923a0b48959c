"""Runs `statehousectl`: common options, the list of commands, errors and exit codes.

Exit codes: 0 done; 1 it failed, or there is no such thing; 2 wrong usage; 130 ended by Ctrl-C;
141 the reader of the output went away.
"""

from __future__ import annotations

import importlib
import os
import sys
from difflib import get_close_matches
from typing import TYPE_CHECKING, Any

import click

from statehouse import config
from statehouse.cli import output
from statehouse.cli.settings import OUTPUTS, Settings
from statehouse.errors import StatehouseError

if TYPE_CHECKING:
    from collections.abc import Sequence

EXIT_INTERRUPTED = 130
EXIT_READER_GONE = 141

_MODULES = {
    "cluster": "health version cluster",
    "doctor": "doctor",
    "console": "console",
    "state": "get keys agents namespaces",
    "activity": "recent-agents recent-runs activity",
    "writing": "put create append add delete revert restore",
    "retention": "erase remove-agent retention",
    "replay": "replay tail inspect",
    "watch": "watch cursor",
    "history": "history blame explain diff label",
    "fork": "fork lineage merge",
    "verify": "verify",
    "dump": "dump load",
    "backup": "backup",
    "cert": "secure",
    "access": "access",
    "proxy": "proxy",
    "lease": "lease",
}
COMMANDS = {name: module for module, names in _MODULES.items() for name in names.split()}
"""The module of each command, in the order of the help page."""
HEADINGS = {
    "health": "The cluster",
    "get": "Read",
    "put": "Write",
    "revert": "Take back and forget",
    "replay": "History",
    "fork": "Forks",
    "verify": "Check and keep",
    "secure": "Who may do what",
}
"""Of the help page, by the first command below each."""
MEANT = {
    "set": "put",
    "ls": "keys",
    "list": "keys",
    "rm": "delete",
    "log": "replay",
    "status": "cluster status",
}
"""What other tools call some commands."""


class LazyGroup(click.Group):
    """A group that imports a command's module when the command runs."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        module = importlib.import_module(f"statehouse.cli.{COMMANDS[cmd_name]}")
        command: click.Command = getattr(module, cmd_name.replace("-", "_"))
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0]
        if not (name in COMMANDS or name.startswith("-") or ctx.resilient_parsing):
            near = [MEANT[name]] if name in MEANT else get_close_matches(name, COMMANDS, 1)
            if near:
                ctx.fail(f"No such command {name!r}. Did you mean {near[0]!r}?")
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        sections: list[tuple[str, list[tuple[str, str]]]] = []
        name_width = max(map(len, COMMANDS))
        limit = formatter.width - name_width - 4
        for name in COMMANDS:
            if name in HEADINGS:
                sections.append((HEADINGS[name], []))
            command = self.get_command(ctx, name)
            if command is not None:
                sections[-1][1].append((name, command.get_short_help_str(limit)))
        for heading, rows in sections:
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(name_width), text) for name, text in rows])

    def invoke(self, ctx: click.Context) -> Any:
        try:
            result = super().invoke(ctx)
            sys.stdout.flush()
        except BrokenPipeError:
            # What is still buffered has no reader either: the interpreter must not try at exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            ctx.exit(EXIT_READER_GONE)
        except (StatehouseError, OSError) as error:
            # A message may quote names from the cluster.
            raise click.ClickException(output.plain(str(error)) or type(error).__name__) from error
        return result


def _show_version(context: click.Context, _: click.Parameter, wanted: bool) -> None:
    if wanted and not context.resilient_parsing:
        # Looking for it takes a while, which other commands do not spend.
        from statehouse.cli import doctor

        click.echo(f"statehousectl {doctor.version()}")
        context.exit()


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--address",
    "--url",
    "url",
    envvar=["STATEHOUSE_URL", "STATEHOUSE_ADDR"],
    help="Nodes of the cluster, host:port, separated by commas; else those of the credentials, or "
    f"{config.DEFAULT_URL} [env: STATEHOUSE_URL].",
)
@click.option(
    "--credentials",
    type=click.Path(dir_okay=False),
    envvar="STATEHOUSE_CREDENTIALS",
    help="What `statehousectl secure` made for you [env: STATEHOUSE_CREDENTIALS].",
)
@click.option(
    "--namespace",
    envvar="STATEHOUSE_NAMESPACE",
    default=config.DEFAULT_NAMESPACE,
    show_default=True,
    help="The namespace [env: STATEHOUSE_NAMESPACE].",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=click.FloatRange(min=0, min_open=True),
    envvar="STATEHOUSE_TIMEOUT",
    default=config.DEFAULT_TIMEOUT_S,
    show_default=True,
    help="Seconds to wait for an answer, all attempts together [env: STATEHOUSE_TIMEOUT].",
)
@click.option(
    "-o",
    "--output",
    type=click.Choice(OUTPUTS),
    default="table",
    show_default=True,
    help="For people, or for programs: one JSON document, or JSON lines for events.",
)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_show_version,
    help="Print this program's version; `version` asks the cluster for its own.",
)
@click.pass_context
def cli(
    context: click.Context,
    url: str | None,
    credentials: str | None,
    namespace: str,
    timeout_s: float,
    output: str,
) -> None:
    """Read, write, replay and administer a Statehouse cluster.

    Exit codes: 0 done; 1 failed or not found; 2 wrong usage; 130 ended by Ctrl-C.
    """
    context.obj = Settings(url, credentials, namespace, timeout_s, output)


def run(arguments: Sequence[str]) -> int:
    """Runs one command line and returns its exit code; errors are one sentence on stderr."""
    try:
        code = cli.main(list(arguments), prog_name="statehousectl", standalone_mode=False)
    except click.ClickException as error:
        error.show()
        return error.exit_code
    except (click.Abort, KeyboardInterrupt):
        return EXIT_INTERRUPTED
    return code if isinstance(code, int) else 0


def main() -> None:
    """The console script `statehousectl`."""
    # Who starts it may have closed them.
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "w"))  # noqa: SIM115  # to the end
    code = run(sys.argv[1:])
    try:
        sys.stdout.flush()
        sys.stderr.flush()
    except BrokenPipeError:
        code = EXIT_READER_GONE
    # A usual exit frees every object first, which takes as long as many a command.
    os._exit(code)
