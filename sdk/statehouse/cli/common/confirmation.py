"""Asks on a terminal before a command destroys history."""

import sys
from collections.abc import Iterable

import click

from statehouse.cli.common import output
from statehouse.cli.common.settings import (
    Settings,
)

yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation on a terminal.")


def should_ask(yes: bool) -> bool:
    """Ask only on a terminal, so that a scheduled job needs no --yes."""
    return not yes and sys.stdin is not None and sys.stdin.isatty()


def confirm(settings: Settings, preview: Iterable[str], question: str) -> None:
    """Show where a command would act and what it would do. Raises `click.Abort` for a no."""
    place = f"cluster {','.join(settings.endpoints)}, namespace {settings.namespace}"
    output.note("\n".join([place, *preview]))
    click.confirm(question, abort=True, err=True)
