"""A stand-in for systemctl that starts the installed units. See sandbox.py.

`--host nK` selects a node's host, which has the files in the operator's directory `nK`.
"""

import re
import shlex
import sys
from pathlib import Path

from tests.chaos.network import CLIENTS
from tests.unit.deploy.stand_ins.sandbox import Container, volume

UNITS = Path("/etc/systemd/system")


def start(unit: str, host: str = "") -> int:
    """Start a service. A timer never fires."""
    name = unit.removesuffix(".service")
    if unit.endswith(".timer"):
        return int(not (UNITS / unit).exists())
    settings = re.findall(r"^(\w+)=(.*)", (UNITS / f"{name}.service").read_text(), re.MULTILINE)
    variables = ["PATH=/usr/sbin:/usr/bin:/sbin:/bin"]
    variables += [value for key, value in settings if key == "Environment"]
    for file in (value for key, value in settings if key == "EnvironmentFile"):
        variables += Path(file).read_text().splitlines()
    environment = dict(variable.split("=", 1) for variable in variables)
    service = dict(settings)
    command = [
        re.sub(r"\$\{(\w+)\}", lambda match: environment[match[1]], word)
        for word in shlex.split(service["ExecStart"])
    ]
    if host:
        mounts = [
            (volume(host), f"/var/lib/{service['StateDirectory']}", False),
            (str(Path(host, "etc/statehouse").resolve()), "/etc/statehouse", True),
            (str(Path(host, "etc/statehouse.toml").resolve()), "/etc/statehouse.toml", True),
        ]
        Container(host, int(host[1:]), command, environment, mounts).start()
        return 0
    container = Container(name, CLIENTS, command, environment)
    if service.get("Type") == "oneshot":
        return container.run()
    container.start()
    return 0


def main(arguments: list[str]) -> int:
    match arguments:
        case ["--host", host, "start", unit]:
            start(unit, host)
            Container.all()[host].wait_until_started()
            return 0
        case ["enable", "--now", *units] | ["start", *units]:
            return max(start(unit) for unit in units)
    sys.exit(f"not implemented: systemctl {arguments}")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
