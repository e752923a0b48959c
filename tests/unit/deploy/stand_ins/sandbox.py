"""Runs an operator's shell script in a sandbox, with stand-ins for the deployment tools.

Every container or host has its own network and mount namespace, so the deployment files keep their
real ports, host names and paths. The stand-ins pass on exactly the commands, variables and files
that those files declare, and reject what they do not implement. They do not build the image, change
the user or restart a process that exits.
"""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

from tests.chaos import sandbox
from tests.chaos.network import Network, namespace_command
from tests.chaos.sandbox import command

STATE = Path("/var/lib/stand-ins")
"""Shared by the stand-ins. Exists only inside the sandbox."""
VOLUMES = STATE / "volumes"
HOSTS = range(1, 12)
PATH = "/opt/statehouse/bin:/usr/sbin:/usr/bin:/sbin:/bin"
WAIT_S = 120.0


@dataclass
class Container:
    """A process on one of the `HOSTS`, with its own environment and mounts."""

    name: str
    host: int
    command: list[str]
    environment: dict[str, str]
    mounts: list[tuple[str, str, bool]] = field(default_factory=list)
    """The source, the target, and whether it is read-only."""
    directory: str = "/"
    pid: int = 0

    @classmethod
    def all(cls) -> dict[str, "Container"]:
        """Return the containers that were started and not removed, by name."""
        files = sorted(STATE.glob("*.container"))
        return {file.stem: cls(**json.loads(file.read_text())) for file in files}

    @property
    def log(self) -> Path:
        return STATE / f"{self.name}.log"

    def command_line(self, arguments: list[str]) -> list[str]:
        """Return the command line that runs a program in this container."""
        steps = [
            shlex.join(["mount", "--bind", "-o", "ro" if is_read_only else "rw", source, target])
            for source, target, is_read_only in self.mounts
        ]
        script = "\n".join([*steps, f"cd {self.directory}", 'exec env -i "$@"'])
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        enter = [*namespace_command(self.host), "unshare", "--mount", "sh", "-ec", script, "sh"]
        return [*enter, *variables, *arguments]

    def run(self, arguments: list[str] | None = None) -> int:
        """Run a program, by default the container's, and return its exit code."""
        return subprocess.run(self.command_line(arguments or self.command), check=False).returncode

    def start(self) -> None:
        with self.log.open("w") as log:
            self.pid = subprocess.Popen(
                self.command_line(self.command),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            ).pid
        (STATE / f"{self.name}.container").write_text(json.dumps(asdict(self)))

    def wait_until_started(self) -> None:
        """Wait for a node to listen, as an operator who types the next command would."""
        wait_until(lambda: "Node started" in self.log.read_text(), f"{self.name} to start")

    def remove(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGTERM)
        wait_until(lambda: not Path(f"/proc/{self.pid}").exists(), f"{self.name} to exit")
        (STATE / f"{self.name}.container").unlink()


@dataclass
class Image:
    """What deploy/Dockerfile declares. The programs come from packages.py."""

    command: list[str]
    environment: dict[str, str]
    directory: str
    health_check: list[str]

    @classmethod
    def load(cls) -> "Image":
        text = (sandbox.ROOT / "deploy/Dockerfile").read_text().replace("\\\n", "")
        last = dict(re.findall(r"^([A-Z]+) (.*)", text, re.MULTILINE))
        variables = shlex.split(" ".join(re.findall(r"^ENV (.*)", text, re.MULTILINE)))
        # The Dockerfile copies statehouse-backup from there.
        path = f"{PATH}:{sandbox.ROOT}/deploy/systemd"
        environment = {"PATH": path, **dict(variable.split("=", 1) for variable in variables)}
        argument, default = last["ARG"].split("=")
        return cls(
            json.loads(last["CMD"]),
            {name: value.replace(f"${argument}", default) for name, value in environment.items()},
            last["WORKDIR"],
            json.loads(last["HEALTHCHECK"].partition(" CMD ")[2]),
        )


def volume(name: str) -> str:
    """Create a volume if it does not exist, and return its path."""
    (VOLUMES / name).mkdir(exist_ok=True)
    return str(VOLUMES / name)


def dns(names: dict[str, str]) -> tuple[str, str, bool]:
    """Return a mount with which a container resolves these names. The operator's host does not."""
    lines = [f"{address} {name}\n" for name, address in {"localhost": "127.0.0.1", **names}.items()]
    file = STATE / f"hosts-{len(names)}"
    if not file.exists():
        file.write_text("".join(lines))
    return str(file), "/etc/hosts", True


def wait_until(condition: Callable[[], object], description: str) -> None:
    deadline_s = time.monotonic() + WAIT_S
    while not condition():
        if time.monotonic() > deadline_s:
            sys.exit(f"timed out waiting for {description}")
        time.sleep(0.05)


def _prepare(directory: Path) -> None:
    sandbox.prepare()
    # Writes below these directories stay in the sandbox.
    for target in ("/etc", "/opt", "/usr/src", "/var"):
        upper, work = Path(f"/run/netns{target}-upper"), Path(f"/run/netns{target}-work")
        upper.mkdir(parents=True)
        work.mkdir()
        options = f"lowerdir={target},upperdir={upper},workdir={work}"
        command("mount", "-t", "overlay", "-o", options, "overlay", target)
    for path in (STATE, "/etc/statehouse", "/etc/systemd/system", "/var/lib/statehouse"):
        Path(path).mkdir(parents=True, exist_ok=True)
    Path("/etc/hosts").write_text("127.0.0.1 localhost\n")
    (directory / "state/volumes").mkdir(parents=True)
    command("mount", "--bind", str(directory / "state"), str(STATE))
    Path("/var/backups").mkdir(exist_ok=True)
    Path("/usr/src/statehouse").mkdir()
    Path("/usr/src/statehouse/deploy").symlink_to(directory / "deploy")
    Path("/opt/statehouse").mkdir(exist_ok=True)
    command("mount", "--bind", str(directory / "packages"), "/opt/statehouse")
    network = Network()
    for host in HOSTS:
        network.add(host)
    for name in ("docker", "kubectl", "ssh", "systemctl"):
        (STATE / name).write_text(
            f"#!/bin/sh\nPYTHONPATH={sandbox.ROOT} "
            f'exec {sys.executable} -P -m tests.unit.deploy.stand_ins.{name} "$@"\n'
        )
        (STATE / name).chmod(0o755)


def main(directory: Path) -> int:
    """Run script.sh in the directory, and return its exit code."""
    _prepare(directory)
    shell = subprocess.Popen(
        ["bash", "-euxo", "pipefail", "script.sh"], cwd=directory, env={"PATH": f"{STATE}:{PATH}"}
    )
    # This is process 1, which must reap the containers.
    while (child := os.wait())[0] != shell.pid:
        pass
    if child[1]:
        for container in Container.all().values():
            print(f"==> {container.name}\n{container.log.read_text()[-3000:]}")
    return os.waitstatus_to_exitcode(child[1])


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
