"""A stand-in for `ssh root@HOST COMMAND`. See sandbox.py.

Each host has its own /etc and /var, and all share /opt/statehouse.
"""

import os
import sys

from tests.chaos.sandbox import command
from tests.unit.deploy.stand_ins.sandbox import STATE, VOLUMES, Container, volume

HOSTS = {"n1": 1, "n2": 2, "n3": 3, "web": 4}


def main(destination: str, script: str) -> None:
    user, host = destination.split("@")
    assert user == "root"
    if not (VOLUMES / f"{host}-etc").exists():
        command("cp", "-a", "/etc/.", volume(f"{host}-etc"))
    mounts = [
        (volume(f"{host}-etc"), "/etc", False),
        (volume(f"{host}-data"), "/var/lib/statehouse", False),
        (volume(f"{host}-backups"), "/var/backups", False),
    ]
    environment = {"PATH": f"{STATE}:/usr/sbin:/usr/bin:/sbin:/bin", "HOSTNAME": host}
    arguments = Container(host, HOSTS[host], [], environment, mounts).command_line(
        ["bash", "-c", script]
    )
    os.execvp(arguments[0], arguments)


if __name__ == "__main__":
    main(*sys.argv[1:])
