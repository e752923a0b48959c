"""Runs the code of this checkout, or of an older one, in a child process."""

import os
import subprocess
from pathlib import Path
from typing import Final

from scripts.bench.run import ROOT

RELEASE: Final = "0.17.0"
RELEASE_COMMIT: Final = "4ba68dff4"


def release_name(version: str) -> str:
    """Return what to call a checkout whose `__version__` is this.

    `RELEASE` is set only after its commit, so a checkout with that version is a later one.
    """
    return f"code after {version}" if version == RELEASE else version


def environment(checkout: Path = ROOT) -> dict[str, str]:
    """Return an environment that imports this benchmark, but the Statehouse of `checkout`."""
    parts = ("", "sdk", "cluster", "statehouse")
    path = os.pathsep.join(map(str, [ROOT, *(checkout / part for part in parts)]))
    # The caller's settings would change what is measured.
    ignored_prefixes = (
        "STATEHOUSE_",
        "LANGSMITH_",
        "LANGCHAIN_",
        "LANGGRAPH_",
        "ETCD_",
        "PG",
        "PYTHONDONTWRITEBYTECODE",
    )
    variables = {
        name: value for name, value in os.environ.items() if not name.startswith(ignored_prefixes)
    }
    return variables | {"PYTHONPATH": path}


def export(commit: str, directory: Path) -> Path:
    """Write the files of one of this repository's commits to a new directory."""
    directory.mkdir()
    archive = subprocess.check_output(["git", "-C", ROOT, "archive", commit])
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    return directory
