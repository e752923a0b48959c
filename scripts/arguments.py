"""Types for the command-line arguments of the scripts."""

import argparse
from pathlib import Path


def nonempty_path(text: str) -> Path:
    """Parse a path. `Path("")` is the current directory, which an unset variable never means."""
    if not text:
        raise argparse.ArgumentTypeError("the path is empty; is a shell variable unset?")
    return Path(text)


def nonempty_commit(text: str) -> str:
    if not text:
        raise argparse.ArgumentTypeError("the commit is empty; is a shell variable unset?")
    return text
