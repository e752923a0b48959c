"""Runs programs as if on another operating system; see tests/platforms."""

import os
import select
from pathlib import Path

IS_LINUX = hasattr(select, "epoll")
"""Also false while macOS is simulated."""

_SIMULATIONS = Path(__file__).resolve().parents[1] / "platforms"


def python_path(system):
    """Return the PYTHONPATH that simulates "macos" or "windows"."""
    paths = [str(_SIMULATIONS / system), os.environ.get("PYTHONPATH")]
    return os.pathsep.join(filter(None, paths))
