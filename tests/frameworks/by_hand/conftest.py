"""Fixtures for services that pip cannot install."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def postgres():
    """The URL of a temporary PostgreSQL server, from Debian's `postgresql` package."""
    bin_directories = sorted(Path("/usr/lib/postgresql").glob("*/bin"))
    assert bin_directories, "PostgreSQL is not installed: apt-get install postgresql"
    with tempfile.TemporaryDirectory(prefix="postgres-") as directory:
        run_as = []
        if os.getuid() == 0:  # PostgreSQL refuses to run as root.
            run_as = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]
            shutil.chown(directory, "postgres")

        def run(executable, *arguments):
            command = [
                *run_as,
                bin_directories[-1] / executable,
                "-D",
                f"{directory}/data",
                *arguments,
            ]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL, cwd=directory)

        run("initdb", "-U", "postgres", "--auth=trust")
        options = f"-c listen_addresses='' -k {directory}"
        run("pg_ctl", "-w", "-l", f"{directory}/log", "-o", options, "start")
        try:
            yield f"postgresql://postgres@/postgres?host={directory}"
        finally:
            run("pg_ctl", "-w", "-m", "immediate", "stop")
