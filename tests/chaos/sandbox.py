"""The sandbox of a chaos run: private network, mount and PID namespaces.

The kernel removes all interfaces, mounts and processes of a run when it ends, even after a crash.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

TOOLS = {
    "ip": "iproute2",
    "mount": "mount",
    "nft": "nftables",
    "nsenter": "util-linux",
    "setpriv": "util-linux",
    "strace": "strace",
    "tc": "iproute2",
    "unshare": "util-linux",
}
"""The required tools and the Debian packages that provide them."""

_UNSHARE = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
_EXIT_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")


def missing() -> str:
    """Describe why the sandbox cannot be created, or return "" if it can."""
    packages = sorted({package for tool, package in TOOLS.items() if shutil.which(tool) is None})
    if packages:
        return f"these Debian packages are not installed: {' '.join(packages)}"
    result = subprocess.run([*_UNSHARE, "true"], capture_output=True, text=True, check=False)
    if result.returncode != 0:
        return f"this user may not create namespaces ({result.stderr.strip()}); run it as root"
    return ""


def run_inside(module: str, arguments: Sequence[str]) -> int:
    """Run `python -m module` in a new sandbox and return its exit code.

    The sandbox ends if the calling process is killed.
    """
    command = [*_EXIT_WITH_PARENT, *_UNSHARE, sys.executable, "-m", module, *arguments]
    with subprocess.Popen(command, cwd=ROOT, env=_environment()) as process:
        try:
            return process.wait()
        except BaseException:
            process.kill()
            raise


def prepare() -> None:
    """Make /run/netns private. Call this first inside the sandbox."""
    if os.getpid() != 1:
        raise RuntimeError("this process is not in a sandbox; start it with run_inside")
    netns_directory = Path("/run/netns")
    netns_directory.mkdir(parents=True, exist_ok=True)
    command("mount", "-t", "tmpfs", "netns", str(netns_directory))


def command(*arguments: str, stdin: str | None = None) -> str:
    """Run a system tool and return its output, or raise an error that includes its stderr."""
    result = subprocess.run(arguments, input=stdin, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise RuntimeError(
            f"{' '.join(arguments)} failed with {result.returncode}: {result.stderr.strip()}"
        )
    return result.stdout


def _environment() -> dict[str, str]:
    settings = {k: v for k, v in os.environ.items() if not k.startswith("STATEHOUSE_")}
    return settings | {"PYTHONPATH": str(ROOT)}
