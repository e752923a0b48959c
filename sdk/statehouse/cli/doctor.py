"""`doctor`: looks for what is wrong with the installation of this program."""

from __future__ import annotations

import platform
from importlib import metadata, util

import click

from statehouse.cli import output
from statehouse.cli.settings import Settings, command

DISTRIBUTIONS = ("statehouse-server", "statehouse-client")
"""The whole product, and the client alone; an environment has one of them."""


@command(scope=False)
def doctor(settings: Settings) -> None:
    """Check that programs here import this client; asks no cluster.

    Exit code 1 if another package took its name.
    """
    problem = _problem()
    about = {"version": version(), "python": platform.python_version(), "problem": problem}
    verdict = problem or "`import statehouse` finds this client"
    settings.show(about, f"statehousectl {version()}, Python {about['python']}\n{verdict}")
    if problem:
        raise click.exceptions.Exit(output.EXIT_FAILED)


def version() -> str:
    """The installed version, or "0+checkout" when run from a checkout that is not installed."""
    for name in DISTRIBUTIONS:
        try:
            return metadata.version(name)
        except metadata.PackageNotFoundError:
            continue
    return "0+checkout"


def _problem() -> str:
    """What is wrong, and what to do; empty: nothing."""
    owners = sorted(set(metadata.packages_distributions().get("statehouse", ())))
    if len(owners) > 1:
        return (
            f"{' and '.join(owners)} both own the package `statehouse` here, and each overwrites "
            "files of the other. Make a new environment with only one of them"
        )
    found = util.find_spec("statehouse")
    if found is None or found.origin is None:
        return (
            "`import statehouse` finds no client: another package of that name was removed, and "
            "took files along. Make a new environment, and install this client there"
        )
    return ""
