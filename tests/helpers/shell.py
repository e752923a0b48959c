"""Runs `statehousectl` against one cluster: in this process, or as people do, in one of its own."""

from __future__ import annotations

import io
import os
import subprocess
import sys
from typing import TYPE_CHECKING
from unittest import mock

from statehouse.cli.main import run

if TYPE_CHECKING:
    from statehouse.testing import LocalCluster

CTL = [sys.executable, "-m", "statehouse.cli"]
TIMEOUT_S = 120


class Shell:
    """`shell("get", "a", "k")` is `statehousectl get a k` in this process, which is far quicker."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.environment = {**os.environ, "STATEHOUSE_URL": cluster.endpoints}

    def __call__(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        given = io.TextIOWrapper(io.BytesIO(stdin.encode()), encoding="utf-8")
        out, err = (
            io.TextIOWrapper(io.BytesIO(), encoding="utf-8", write_through=True) for _ in range(2)
        )
        with (
            mock.patch.multiple(sys, stdin=given, stdout=out, stderr=err),
            mock.patch.dict(os.environ, self.environment),
        ):
            code = run(arguments)
        written = [file.buffer.getvalue().decode() for file in (out, err)]
        return subprocess.CompletedProcess(arguments, code, *written)

    def output(self, *arguments: str, stdin: str = "") -> str:
        """The standard output of a command that must succeed."""
        return _done(self(*arguments, stdin=stdin))

    def process(self, *arguments: str) -> str:
        """The same, from a process of its own."""
        command = [*CTL, *arguments]
        return _done(
            subprocess.run(
                command,
                env=self.environment,
                capture_output=True,
                text=True,
                check=False,
                timeout=TIMEOUT_S,
            )
        )

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        """The program under way, in a process of its own; whoever starts it ends it."""
        # A suite in the background of a shell ignores Ctrl-C, and so would what it starts.
        return subprocess.Popen(
            ["env", "--default-signal=INT", *CTL, *arguments],
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )


def _done(ended: subprocess.CompletedProcess[str]) -> str:
    if ended.returncode != 0:
        raise AssertionError(f"{' '.join(ended.args)}: {ended.returncode}: {ended.stderr}")
    return ended.stdout
