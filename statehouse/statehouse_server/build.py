"""Identifies this build of the server."""

import os
from contextlib import suppress
from functools import cache
from importlib import metadata
from pathlib import Path

from statehouse._shared.version import __version__

DISTRIBUTION = "statehouse-server"


@cache
def version() -> str:
    """The installed version, or that of the checkout if the server runs from one."""
    with suppress(metadata.PackageNotFoundError):
        installed = metadata.distribution(DISTRIBUTION)
        # An editable install has no files, and keeps its version when the checkout is updated.
        if Path(str(installed.locate_file("statehouse_server"))).exists():
            return installed.version
    return __version__


@cache
def git_sha() -> str:
    """The Git commit of this build, from GIT_SHA, or "unknown"."""
    return os.environ.get("GIT_SHA", "").strip() or "unknown"
