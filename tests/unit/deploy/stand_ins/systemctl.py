"""A stand-in for systemctl, on a host of ssh.py. A timer never fires. See sandbox.py."""

import os
import re
import shlex
import sys
from pathlib import Path

from tests.unit.deploy.stand_ins.sandbox import Container
from tests.unit.deploy.stand_ins.ssh import HOSTS

UNITS = Path("/etc/systemd/system")
HOST = os.environ["HOSTNAME"]


def start(unit: str) -> int:
    if unit.endswith(".timer"):
        return int(not (UNITS / unit).exists())
    text = (UNITS / f"{unit}.service").read_text().replace("\\\n", " ")
    settings = re.findall(r"^(\w+)=(.*)", text, re.MULTILINE)
    variables = ["PATH=/usr/sbin:/usr/bin:/sbin:/bin"]
    variables += [value for key, value in settings if key == "Environment"]
    for file in (value for key, value in settings if key == "EnvironmentFile"):
        variables += Path(file).read_text().splitlines()
    environment = dict(variable.split("=", 1) for variable in variables)
    service = dict(settings)
    command = [
        part for word in shlex.split(service["ExecStart"]) for part in expand(word, environment)
    ]
    container = Container(f"{HOST}-{unit}", HOSTS[HOST], command, environment)
    if service.get("Type") == "oneshot":
        return container.run()
    container.start()
    return 0


def expand(word: str, environment: dict[str, str]) -> list[str]:
    if re.fullmatch(r"\$\w+", word):
        return environment.get(word[1:], "").split()
    return [re.sub(r"\$\{(\w+)\}", lambda match: environment[match[1]], word)]


def stop(unit: str) -> int:
    if container := Container.all().get(f"{HOST}-{unit}"):
        container.remove()
    return 0


def main(arguments: list[str]) -> int:
    match arguments:
        case ["enable", "--now", *units] | ["start", *units]:
            return max(map(start, units))
        case ["stop", *units]:
            return max(map(stop, units))
        case ["restart", *units]:
            return max(stop(unit) or start(unit) for unit in units)
    sys.exit(f"not implemented: systemctl {arguments}")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
