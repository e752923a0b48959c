"""Identifies this build of the server."""

import os
from functools import cache
from importlib import metadata

from statehouse._shared.version import __version__

DISTRIBUTION = "statehouse-server"


@cache
def version() -> str:
    """The installed version, or that of the checkout if the server is not installed."""
    try:
        return metadata.version(DISTRIBUTION)
    except metadata.PackageNotFoundError:
        return __version__


@cache
def git_sha() -> str:
    """The Git commit of this build, from GIT_SHA, or "unknown"."""
    return os.environ.get("GIT_SHA", "").strip() or "unknown"
