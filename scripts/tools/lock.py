#!/usr/bin/env python3
"""Pin dependencies in deploy/requirements.lock, requirements-dev.lock and scripts/installer.lock.

Run it after changing the dependencies in either pyproject.toml. Existing pins are kept where
possible. Arguments go to `uv pip compile`, for example --upgrade or --upgrade-package NAME.
The files contain no index URLs, so they work with pip and with any mirror.
"""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from scripts.environment import use_project_environment  # noqa: E402

COMPILE = (
    *("-m", "uv", "pip", "compile", "--quiet", "--no-sources"),
    *("--universal", "--python-version=3.11", "--no-annotate"),
    *("--no-emit-package=statehouse-client", "--custom-compile-command=scripts/tools/lock.py"),
)
# scripts/conformance installs these pins together with the frameworks'.
DEPLOYMENT = (
    "pyproject.toml",
    "--constraints=tests/frameworks/requirements.txt",
    "--group=build",
    "--group=image",
    "--generate-hashes",
    "--output-file=deploy/requirements.lock",
)
# The constraint makes the tests run against the versions that are deployed.
DEVELOPMENT = (
    "pyproject.toml",
    "--group=dev",
    "--constraints=deploy/requirements.lock",
    "--output-file=requirements-dev.lock",
)
INSTALLER = (
    "--group=installer",
    "--constraints=requirements-dev.lock",
    "--generate-hashes",
    "--output-file=scripts/installer.lock",
)


def main() -> int:
    use_project_environment()
    for options in (DEPLOYMENT, DEVELOPMENT, INSTALLER):
        command = [sys.executable, *COMPILE, *options, *sys.argv[1:]]
        if status := subprocess.run(command, cwd=ROOT, check=False).returncode:
            return status
    return 0


if __name__ == "__main__":
    sys.exit(main())
