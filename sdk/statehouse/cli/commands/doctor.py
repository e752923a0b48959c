"""The `doctor` command: detects a conflict with the v1 client, which has the same import name."""

import platform
from importlib import metadata, util

import click

from statehouse import __version__
from statehouse.cli.common import output
from statehouse.cli.common.settings import Settings, command


@command(namespaced=False)
def doctor(settings: Settings) -> None:
    """Check the local installation.

    Exits with code 1 if another distribution also provides the `statehouse` package. Does not
    contact the cluster.
    """
    problem, python = _problem(), platform.python_version()
    summary = problem or "`import statehouse` finds this client"
    settings.show(
        {"version": __version__, "python": python, "problem": problem},
        f"statehousectl {__version__}, Python {python}\n{summary}",
    )
    if problem:
        raise click.exceptions.Exit(output.EXIT_FAILED)


def _problem() -> str:
    """Describe the problem and its fix, or return an empty string."""
    owners = sorted(set(metadata.packages_distributions().get("statehouse", ())))
    if len(owners) > 1:
        return (
            f"{' and '.join(owners)} both provide the `statehouse` package and overwrite each "
            "other's files. Create a new environment with only one of them"
        )
    spec = util.find_spec("statehouse")
    if spec is None or spec.origin is None:
        return (
            "`import statehouse` finds no client: uninstalling another package with that name "
            "removed its files. Create a new environment and install this client there"
        )
    return ""
