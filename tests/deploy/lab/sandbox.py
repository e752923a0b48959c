"""The lab: namespaces in which pytest, and all hosts that it boots, are apart from this machine.

The lab's network is one bridge with no route out. Its mounts, processes and host name are its own,
and the kernel removes them when its first process ends, even after a crash. That includes the
hosts' disks, which are in memory. Outside, there is only one cgroup, which `run` removes.

The tests take the place of the operator's machine. They have the address `OPERATOR`, and reach the
hosts by name over SSH.
"""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

from tests.chaos.sandbox import ROOT, command
from tests.deploy.lab import programs
from tests.helpers.waiting import eventually

BRIDGE = "lab"
OPERATOR = "10.77.0.1"
HOST_NAMES = ["n1", "n2", "n3", "web", "docker", "builder", *(f"k{n}" for n in range(1, 10))]
ADDRESSES = {name: f"10.77.0.{number}" for number, name in enumerate(HOST_NAMES, 11)}

FILES = Path(__file__).with_name("files")
LOGS = programs.DIRECTORY / "logs"
STATE = Path("/run/statehouse-lab")
"""The lab's files. They are in memory, because deleting so many from a disk takes minutes."""
HOST_FILES = STATE / "host-files"
"""What every host has on top of `programs.HOST_ROOT`."""

_MEMORY_GB = 12
_TOOLS = ("debootstrap", "git", "ip", "micromamba", "openssl", "setpriv", "ssh", "unshare", "weed")
_UNSHARE = (
    *("unshare", "--net", "--mount", "--pid", "--cgroup", "--uts", "--ipc"),
    *("--fork", "--kill-child", "--mount-proc"),
)


def missing() -> str:
    """Describe why this machine cannot run the lab, or return "" if it can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "they need root on Linux"
    if tools := [tool for tool in _TOOLS if shutil.which(tool) is None]:
        return f"these programs are not installed: {', '.join(tools)}"
    if not programs.DEBIAN_KEYRING.exists():
        return "the package debian-archive-keyring is not installed"
    if psutil.virtual_memory().available < _MEMORY_GB * 10**9:
        return f"they need {_MEMORY_GB} GB of free memory"
    try:
        command(*_UNSHARE, "true")
        with _new_cgroup():
            return ""
    except (OSError, RuntimeError) as error:
        return f"they need namespaces, and a writable cgroup v2 of Linux 5.14 or later ({error})"


def run(arguments: list[str]) -> int:
    """Run a command in a new lab, and return its exit code."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)  # Clean up, as after Ctrl-C.
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir()
    path = [Path(sys.executable).parent, programs.KUBERNETES / "bin", os.environ["PATH"]]
    # No other variable is passed on: it might name a proxy, or a real cluster or bucket.
    environment = {"PATH": ":".join(map(str, path)), "HOME": str(STATE), "LANG": "C.UTF-8"}
    with _new_cgroup() as cgroup:
        enter = [*in_cgroup(cgroup), "setpriv", "--pdeathsig", "KILL", *_UNSHARE]
        first_process = [sys.executable, "-m", __name__, *arguments]
        return subprocess.call([*enter, *first_process], cwd=ROOT, env=environment)


def in_cgroup(cgroup: Path) -> list[str]:
    """Return the start of a command line whose rest runs in this cgroup."""
    return ["sh", "-ec", 'echo $$ > "$0"; exec "$@"', str(cgroup / "cgroup.procs")]


def remove_cgroup(cgroup: Path) -> None:
    """Kill all processes in a cgroup at once, and remove it with the cgroups below it."""
    try:
        (cgroup / "cgroup.kill").write_text("1")
        eventually(lambda: "populated 0" in (cgroup / "cgroup.events").read_text())
    finally:
        for directory, _, _ in os.walk(cgroup, topdown=False):
            os.rmdir(directory)


def write(path: Path, text: str) -> None:
    """Write a file, and create its directory if necessary."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@contextmanager
def _new_cgroup() -> Iterator[Path]:
    """Create a cgroup below that of this process, so that the caller's limits still apply."""
    mount_point = command("findmnt", "--types=cgroup2", "--output=TARGET", "-n").split()[0]
    own = Path("/proc/self/cgroup").read_text().partition("0::/")[2].strip()
    cgroup = Path(mount_point, own, f"statehouse-lab-{os.getpid()}")
    cgroup.mkdir()
    try:
        yield cgroup
    finally:
        remove_cgroup(cgroup)


def _mount_file_systems() -> None:
    command("mount", "-t", "tmpfs", "-o", "mode=755", "none", "/run")
    command("mount", "-t", "sysfs", "none", "/sys")
    command("mount", "-t", "cgroup2", "none", "/sys/fs/cgroup")
    STATE.mkdir()
    command("mount", "-t", "tmpfs", "-o", "mode=755,size=10g", "lab", str(STATE))


def _create_network() -> None:
    command("ip", "link", "set", "lo", "up")
    # Without its own MAC address, a bridge changes it as hosts come and go.
    command("ip", "link", "add", BRIDGE, "address", "02:00:00:00:00:01", "type", "bridge")
    command("ip", "address", "add", f"{OPERATOR}/24", "dev", BRIDGE)
    command("ip", "link", "set", BRIDGE, "up")
    # It routes between the pods of different hosts. The setting belongs to this network namespace.
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    names = {"localhost": "127.0.0.1", **ADDRESSES}
    write(HOST_FILES / "etc/hosts", "".join(f"{names[name]} {name}\n" for name in names))
    write(HOST_FILES / "etc/resolv.conf", f"nameserver {OPERATOR}\n")
    command("mount", "--bind", str(HOST_FILES / "etc/hosts"), "/etc/hosts")


def _configure_ssh() -> None:
    command("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(STATE / "key"))
    write(HOST_FILES / "root/.ssh/authorized_keys", (STATE / "key.pub").read_text())
    command("mount", "--bind", "-o", "ro", str(FILES / "ssh_config"), "/etc/ssh/ssh_config")


def _copy_checkout() -> None:
    git = ("git", "-c", f"safe.directory={ROOT}")
    for name in command(*git, "ls-files", "-z", "-co", "--exclude-standard").split("\0"):
        if (ROOT / name).is_file():
            target = HOST_FILES / "usr/src/statehouse" / name
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, target)


def _serve_wheels() -> None:
    index = f"no-index = true\nfind-links = http://{OPERATOR}:8000/\ntrusted-host = {OPERATOR}\n"
    write(HOST_FILES / "etc/pip.conf", f"[global]\n{index}")
    server = [sys.executable, "-m", "http.server", "--bind", OPERATOR, "8000"]
    with (LOGS / "wheels.log").open("w") as log:
        subprocess.Popen(server, cwd=programs.WHEELS, stdout=log, stderr=log)


def _main(*arguments: str) -> int:
    if os.getpid() != 1:
        raise RuntimeError("this process is not in a lab; run scripts/tools/check_deploy")
    os.umask(0o022)
    _mount_file_systems()
    _create_network()
    _configure_ssh()
    _copy_checkout()
    _serve_wheels()
    child = subprocess.Popen(arguments)
    while True:
        pid, status = os.wait()  # Process 1 must also reap the orphans.
        if pid == child.pid:
            return os.waitstatus_to_exitcode(status)


if __name__ == "__main__":
    sys.exit(_main(*sys.argv[1:]))
