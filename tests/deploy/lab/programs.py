"""Installs the lab's programs under build/deploy, from Debian, conda-forge and PyPI.

This is the only step that uses the network. No container image is pulled.
"""

import shutil
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path

from tests.chaos.sandbox import ROOT, command

DIRECTORY = ROOT / "build/deploy"
HOST_ROOT = DIRECTORY / "host"
"""The root file system of every host: Debian 13 with systemd, SSH, Docker and containerd."""
BASE_IMAGE = DIRECTORY / "base"
"""Debian 12 with Python 3.11, which takes the place of the image python:3.11-slim."""
WHEELS = DIRECTORY / "wheels"
"""The packages of deploy/requirements.lock, for the Python of both."""
KUBERNETES = DIRECTORY / "kubernetes"

DEBIAN_KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
_LOCK = ROOT / "deploy/requirements.lock"
_HOST_PACKAGES = (
    *("systemd", "systemd-sysv", "systemd-container", "dbus", "openssh-server", "sudo"),
    *("python3-venv", "curl", "iproute2", "procps", "iptables", "conntrack"),
    *("docker.io", "docker-cli", "docker-compose", "docker-buildx"),
    *("containerd", "containernetworking-plugins"),
)
# The caller's temporary directory does not exist in a new root, where mktemp would then fail.
_WITHOUT_TMPDIR = ("env", "--unset=TMPDIR")
# Whatever a package's scripts mount or start ends with these namespaces.
_ISOLATED = (*_WITHOUT_TMPDIR, "unshare", "--mount", "--pid", "--fork", "--kill-child")


def install() -> None:
    """Install what is missing, or was installed by another version of this file or of the lock."""
    installers = {
        HOST_ROOT: _install_host,
        BASE_IMAGE: _install_base_image,
        WHEELS: _download_wheels,
        KUBERNETES: _install_kubernetes,
    }
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    with ThreadPoolExecutor() as pool:
        list(pool.map(_install_once, installers, installers.values()))


def _install_once(directory: Path, installer: Callable[[], None]) -> None:
    version = sha256(Path(__file__).read_bytes() + _LOCK.read_bytes()).hexdigest()
    stamp = directory.with_suffix(".installed")
    if directory.exists() and stamp.exists() and stamp.read_text() == version:
        return
    print(f"installing {directory.relative_to(ROOT)}\n", end="", flush=True)
    stamp.unlink(missing_ok=True)
    shutil.rmtree(directory, ignore_errors=True)
    installer()
    stamp.write_text(version)


def _install_debian(release: str, root: Path, *packages: str) -> None:
    keyring = f"--keyring={DEBIAN_KEYRING}"
    command(*_ISOLATED, "debootstrap", "--variant=minbase", keyring, release, str(root))
    # This policy forbids packages to start their services.
    policy = root / "usr/sbin/policy-rc.d"
    policy.write_text("#!/bin/sh\nexit 101\n")
    policy.chmod(0o755)
    script = """
        mount -t proc -o ro proc /proc    # read-only, so that no package can set a sysctl
        export DEBIAN_FRONTEND=noninteractive
        apt-get install -y --no-install-recommends -o Dpkg::Options::=--force-unsafe-io "$@"
        apt-get clean
    """
    command(*_ISOLATED, "chroot", str(root), "/bin/sh", "-ec", script, "sh", *packages)


def _install_host() -> None:
    _install_debian("trixie", HOST_ROOT, *_HOST_PACKAGES)
    systemctl = (*_WITHOUT_TMPDIR, "chroot", str(HOST_ROOT), "/usr/bin/systemctl", "--root=/")
    # These would act on the kernel or the disk, which the hosts share with this machine.
    kernel_units = [f"systemd-{name}" for name in ("binfmt", "modules-load", "pstore", "sysctl")]
    command(*systemctl, "mask", *kernel_units, "fstrim.timer")
    command(*systemctl, "mask", "apt-daily.timer", "apt-daily-upgrade.timer")
    command(*systemctl, "disable", "docker.service", "docker.socket", "containerd")
    command(*systemctl, "enable", "systemd-networkd")
    (HOST_ROOT / "etc/machine-id").write_text("")  # Each host generates its own.


def _install_base_image() -> None:
    _install_debian("bookworm", BASE_IMAGE, "python3-venv", "ca-certificates", "netbase")
    # The real image has `python` and `pip` in /usr/local/bin too.
    command(
        *_WITHOUT_TMPDIR, "chroot", str(BASE_IMAGE), "/usr/bin/python3", "-m", "venv", "/usr/local"
    )


def _download_wheels() -> None:
    download = (sys.executable, "-m", "pip", "download", "--quiet", f"--dest={WHEELS}")
    for python in ("3.11", "3.13"):
        command(*download, f"--python-version={python}", "--no-deps", f"--requirement={_LOCK}")
    command(*download, "setuptools", "wheel")  # pysyncobj is built from source.


def _install_kubernetes() -> None:
    packages = [f"kubernetes-{part}=1.34" for part in ("server", "node", "client")]
    create = ("micromamba", "create", "--yes", "--quiet", "--channel=conda-forge")
    command(*create, f"--prefix={KUBERNETES}", *packages, "coredns", "etcd")
