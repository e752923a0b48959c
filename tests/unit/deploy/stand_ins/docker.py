"""A stand-in for Docker and Docker Compose. See sandbox.py."""

import argparse
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import yaml

from tests.chaos.network import CLIENTS, address
from tests.chaos.sandbox import ROOT
from tests.helpers.relay import Relay
from tests.unit.deploy.stand_ins.sandbox import Container, Image, dns, volume, wait_until


def create(name: str, host: int, service, volume_prefix: str = "") -> Container:
    image = Image.load()
    mounts = [
        (volume(volume_prefix + source), target, options == ["ro"])
        for source, target, *options in (entry.split(":") for entry in service["volumes"])
    ]
    environment = image.environment | service.get("environment", {})
    command = service.get("command", image.command)
    command = shlex.split(command) if isinstance(command, str) else command
    return Container(name, host, command, environment, mounts, image.directory)


def publish(container: Container, ports: list[str]) -> None:
    for mapping in ports:
        *_, published, port = mapping.split(":")
        command = [sys.executable, "-m", __spec__.name, "proxy", published]
        command.append(f"{address(container.host)}:{port}")
        proxy = Container(f"port-{published}", CLIENTS, command, {}, directory=str(ROOT))
        proxy.start()
        wait_until(proxy.log.read_text, f"port {published}")


def copy(source: str, directory: str) -> int:
    name, path = source.split(":")
    content = subprocess.check_output(Container.all()[name].command_line(["cat", path]))
    Path(directory, Path(path).name).write_bytes(content)
    return 0


def run(arguments: list[str]) -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("-d", action="store_true")
    parser.add_argument("-p", action="append")
    for option in ("--name", "--restart", "-v", "image"):
        parser.add_argument(option)
    options = parser.parse_args(arguments)
    container = create(options.name, 1, {"volumes": [options.v]})
    container.start()
    publish(container, options.p)
    container.wait_until_started()


class Project:
    """The services of a Compose file."""

    def __init__(self, file: Path) -> None:
        document = yaml.safe_load(
            re.sub(r"\$\{(\w+):-\}", lambda name: f'"{os.getenv(name[1], "")}"', file.read_text())
        )
        self.name = document.get("name", file.parent.name)
        self.services = document["services"]
        self.hosts = {name: host for host, name in enumerate(self.services, 1)}
        self.daemons = [
            name
            for name, service in self.services.items()
            if "restart" in service and "profiles" not in service
        ]

    def container(self, name: str) -> Container:
        container = create(name, self.hosts[name], self.services[name], f"{self.name}_")
        container.mounts.append(dns({peer: address(host) for peer, host in self.hosts.items()}))
        return container

    def run_dependencies(self, names: list[str]) -> None:
        services = [self.services[name] for name in names]
        for dependency in {other for each in services for other in each.get("depends_on", ())}:
            assert self.container(dependency).run() == 0, dependency

    def up(self, names: list[str]) -> None:
        self.run_dependencies(names)
        containers = [self.container(name) for name in names]
        for container in containers:
            container.start()
            publish(container, self.services[container.name].get("ports", ()))
        for container in containers:
            if container.command == Image.load().command:
                container.wait_until_started()

    def is_healthy(self, name: str) -> bool:
        check = self.services[name].get(
            "healthcheck", {"test": ["CMD", *Image.load().health_check]}
        )
        command = Container.all()[name].command_line(check["test"][1:])
        return subprocess.run(command, capture_output=True, check=False).returncode == 0


def compose(project: Project, arguments: list[str]) -> int:
    match arguments:
        case ["up", *_, "--wait", name]:
            project.up([name])
            wait_until(lambda: project.is_healthy(name), f"{name} to be healthy")
        case ["up", *_, "--detach"]:
            project.up(project.daemons)
        case ["restart", name]:
            Container.all()[name].remove()
            project.container(name).start()
        case ["logs", name]:
            print(Container.all()[name].log.read_text())
        case ["down"]:
            for container in Container.all().values():
                container.remove()
        case ["run", "--rm", "-T", name, *command]:
            project.run_dependencies([name])
            return project.container(name).run(command)
        case ["ps", name]:
            print(name, "(healthy)" if project.is_healthy(name) else "(unhealthy)")
        case _:
            return main(arguments)
    return 0


def main(arguments: list[str]) -> int:
    match arguments:
        case ["compose", "-f", file, *rest]:
            return compose(Project(Path(file)), rest)
        case ["run", *rest]:
            run(rest)
        case ["exec", name, *command]:
            return Container.all()[name].run(command)
        case ["cp", source, directory]:
            return copy(source, directory)
        case ["proxy", port, target]:
            with Relay(target, int(port)) as relay:
                print(relay.address, flush=True)
                signal.pause()
        case _:
            sys.exit(f"not implemented: docker {arguments}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
