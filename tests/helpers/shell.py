"""Runs `statehousectl` against a cluster, in-process or in a subprocess."""

import io
import os
import subprocess
import sys
from unittest import mock

from statehouse.cli.main import run
from statehouse.testing import LocalCluster

from tests.helpers import forking
from tests.helpers.embedded import SharedDirectory
from tests.helpers.environment import environment_with

CTL = [sys.executable, "-m", "statehouse.cli"]

_WITH_DEFAULT_SIGINT = """
import signal
signal.signal(signal.SIGINT, signal.default_int_handler)
from statehouse.cli.__main__ import main
main()
"""


class Shell:
    """`shell("get", "a", "k")` runs `statehousectl get a k` in-process, which is much faster."""

    def __init__(self, cluster: LocalCluster | SharedDirectory) -> None:
        self.environment = {**os.environ, "STATEHOUSE_URL": cluster.endpoints}

    def __call__(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        input_stream = io.TextIOWrapper(io.BytesIO(stdin.encode()), encoding="utf-8")
        out, err = (
            io.TextIOWrapper(io.BytesIO(), encoding="utf-8", write_through=True) for _ in range(2)
        )
        with (
            mock.patch.multiple(sys, stdin=input_stream, stdout=out, stderr=err),
            environment_with(self.environment),
        ):
            code = run(arguments)
        outputs = [file.buffer.getvalue().decode() for file in (out, err)]
        return subprocess.CompletedProcess(arguments, code, *outputs)

    def output(self, *arguments: str, stdin: str = "") -> str:
        """The standard output of a command that must succeed."""
        return _stdout(self(*arguments, stdin=stdin))

    def process(self, *arguments: str) -> str:
        """Like `output`, but in a subprocess."""
        command = [*CTL, *arguments]
        return _stdout(
            forking.run(
                command,
                env=self.environment,
                capture_output=True,
                text=True,
            )
        )

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        """Start the command in a subprocess, which the caller must stop."""
        # A test run in a shell's background ignores SIGINT, and its children would inherit that.
        return forking.start(
            [
                sys.executable,
                "-c",
                forking.script("statehouse.cli", _WITH_DEFAULT_SIGINT),
                *arguments,
            ],
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )


def _stdout(result: subprocess.CompletedProcess[str]) -> str:
    if result.returncode != 0:
        raise AssertionError(f"{' '.join(result.args)}: {result.returncode}: {result.stderr}")
    return result.stdout
