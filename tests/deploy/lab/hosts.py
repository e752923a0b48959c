"""The lab's hosts: containers of systemd-nspawn, each with its own systemd, disk and address.

systemd-nspawn makes /proc/sys read-only, except for the settings of the host's own network.
"""

import shutil
import subprocess
from pathlib import Path

from tests.chaos.sandbox import command
from tests.deploy.lab import programs, sandbox
from tests.deploy.lab.shell import wait_for

_CONTAINER_PROGRAMS = ("docker", "containerd", "kubelet")


class Host:
    """One of `sandbox.HOST_NAMES`. As a context manager, it runs for the length of the block."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.address = sandbox.ADDRESSES[name]
        self._disk = sandbox.STATE / name
        self.root = self._disk / "root"
        """The host's root directory, as the tests see it."""
        self._cgroup = Path("/sys/fs/cgroup", name)

    def __enter__(self) -> "Host":
        self._create_disk()
        self._cgroup.mkdir()
        console = sandbox.LOGS / f"{self.name}.console"
        with console.open("w") as log:
            boot = [*sandbox.in_cgroup(self._cgroup), "setsid", "--fork", *self._nspawn()]
            subprocess.run(boot, stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True)

        def accepts_logins() -> bool:
            if "populated 0" in (self._cgroup / "cgroup.events").read_text():
                raise RuntimeError(f"this machine cannot boot a host: {console.read_text()}")
            login = ["ssh", "-n", "-o", "ConnectTimeout=10", f"root@{self.name}", "true"]
            return subprocess.run(login, capture_output=True).returncode == 0

        try:
            wait_for(accepts_logins, f"{self.name} accepts logins")
        except BaseException:
            sandbox.remove_cgroup(self._cgroup)
            raise
        return self

    def __exit__(self, *_) -> None:
        if self._cgroup.exists():
            self.power_off()

    def run(self, script: str) -> str:
        """Run shell commands as root, and return their output. Raises if one fails."""
        return command("ssh", "-n", f"root@{self.name}", f"set -e\n{script}")

    def write(self, path: str, text: str) -> None:
        sandbox.write(self.root / path.lstrip("/"), text)

    def power_off(self) -> None:
        """Keep the host's logs, end all of its processes without warning, and destroy its disk."""
        try:
            logs = self.run("journalctl; tail -n 200 /var/log/pods/*/*/*.log || true")
            (sandbox.LOGS / f"{self.name}.journal").write_text(logs)
        finally:
            sandbox.remove_cgroup(self._cgroup)
        command("umount", "--lazy", str(self.root))
        for directory in ("changes", *_CONTAINER_PROGRAMS):
            shutil.rmtree(self._disk / directory)

    def _create_disk(self) -> None:
        changes, work = self._disk / "changes", self._disk / "work"
        for directory in (self.root, changes, work):
            directory.mkdir(parents=True)
        shared = f"{sandbox.HOST_FILES}:{programs.HOST_ROOT}"
        options = f"lowerdir={shared},upperdir={changes},workdir={work}"
        command("mount", "-t", "overlay", "-o", options, "none", str(self.root))
        self.write("/etc/hostname", self.name)
        self.write(
            "/etc/systemd/network/10-lab.network",
            "[Match]\nName=host0\n"
            f"[Network]\nAddress={self.address}/24\nGateway={sandbox.OPERATOR}\n"
            "LinkLocalAddressing=no\nIPv6AcceptRA=no\n",
        )

    def _nspawn(self) -> list[str]:
        # The hosts' own systemd-nspawn, with its libraries, has the same version on every machine.
        (loader,) = programs.HOST_ROOT.glob("usr/lib/*-linux-gnu/ld-linux*")
        arguments = [
            *(str(loader), "--library-path", f"{loader.parent}:{loader.parent}/systemd"),
            str(programs.HOST_ROOT / "usr/bin/systemd-nspawn"),
            *("--boot", f"--directory={self.root}", f"--machine={self.name}"),
            *(f"--network-bridge={sandbox.BRIDGE}", "--resolv-conf=off", "--console=read-only"),
            # Leave this machine's systemd out of it, if there is one.
            *("--register=no", "--keep-unit", "--link-journal=no", "--settings=no"),
            # runc needs these to start a container.
            *("--system-call-filter=@keyring bpf", "--capability=CAP_BPF"),
            f"--bind-ro={programs.KUBERNETES}:/opt/kubernetes",
        ]
        # Containers have overlay file systems, which cannot be stored on another one.
        for program in _CONTAINER_PROGRAMS:
            (self._disk / program).mkdir()
            arguments.append(f"--bind={self._disk / program}:/var/lib/{program}")
        return arguments
