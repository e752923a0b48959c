"""Starts Docker on a host, and builds deploy/Dockerfile there."""

import re

from tests.chaos.sandbox import command
from tests.deploy.lab import programs, sandbox
from tests.deploy.lab.hosts import Host
from tests.helpers.machines import text_after

BASE_IMAGE = "python:3.11-slim"


def build_image(host: Host) -> None:
    """Build the image with the guide's command, on a local base that has the real one's name."""
    base = ("-C", str(programs.BASE_IMAGE), ".", "-C", str(sandbox.HOST_FILES), "etc/pip.conf")
    command("tar", "--create", "--numeric-owner", f"--file={host.root}/base.tar", *base)
    build = re.search("`(.*?)`", text_after("Build the image from a clone"))[1]
    host.run(f"""
        systemctl start docker
        docker import --change 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin LANG=C.UTF-8' \\
            /base.tar {BASE_IMAGE}
        cd /usr/src/statehouse
        {build}
    """)
