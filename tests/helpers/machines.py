"""Machines of an operator, all of them here, on which a test does what operations.md says."""

from __future__ import annotations

import os
import re
import signal
import sys
from contextlib import suppress
from pathlib import Path

from statehouse.testing import LocalCluster

from statehouse import Statehouse
from tests.helpers import markdown
from tests.helpers.waiting import eventually

PAGE = Path(__file__).resolve().parents[2] / "docs/operations.md"

# A reader starts a node in the background and goes on when it is there.
STARTS = """
statehoused() {
  case $1 in restore|recover) command statehoused "$@"; return;; esac
  local log=$(mktemp)
  command statehoused "$@" >"$log" 2>&1 &
  echo $! >>pids
  until grep -qE "now=(serving|joining)" "$log"; do
    kill -0 $! || { cat "$log"; return 1; }
    sleep 0.05
  done
}
"""

SETTINGS = """
name = "{name}"
listen = "{listen}"
data_dir = "{data}"
"""


def section(heading):
    """The snippets under a heading of the page."""
    body = PAGE.read_text("utf-8").partition(f"\n## {heading}\n")[2]
    return markdown.snippets(heading, re.split(r"^## ", body, flags=re.MULTILINE)[0])


class Machines:
    """Three machines of an operator, all of them here."""

    def __init__(self, folder, size=3):
        self.folder = folder
        # It only knows free ports.
        places = LocalCluster(folder / "places", nodes=size)
        self.nodes = [places.node(number) for number in range(1, size + 1)]
        (folder / "starts").write_text(STARTS)
        bin_folder = Path(sys.executable).parent
        self.environment = {
            **os.environ,
            "PATH": f"{bin_folder}{os.pathsep}{os.environ['PATH']}",
            "BASH_ENV": str(folder / "starts"),
            "STATEHOUSE_URL": self.nodes[0].client_address,
        }
        self.replacements = {" &\n": "\n", "/etc/statehouse.toml": "statehouse.toml"}
        for number, place in enumerate(self.nodes, 1):
            self.replacements[f"127.0.0.1:5005{number}"] = place.client_address
            self.replacements[f"127.0.0.1:5105{number}"] = place.peer_address
            self.replacements[f"10.0.0.{number}:51051"] = place.peer_address

    def run_section(self, heading, which=slice(None)):
        """Does what the page says under a heading, or some of its snippets."""
        snippets = section(heading)[which]
        done = markdown.run(
            snippets,
            folder=self.folder,
            environment=self.environment,
            replacements=self.replacements,
        )
        assert done > 0

    def run(self, command):
        """Runs a command as the page would show it."""
        snippet = markdown.Snippet("test", 1, "sh", command)
        markdown.run([snippet], folder=self.folder, environment=self.environment, replacements={})

    def node(self, number, *, joins=False):
        """The flags of a node with certificates."""
        place, name = self.nodes[number - 1], f"n{number}"
        peers = [f"n{one}={other.peer_address}" for one, other in enumerate(self.nodes[:3], 1)]
        return (
            f"--name {name} --listen {place.client_address} --data data-{name} "
            f"--secure secure/{name} --peer-listen {place.peer_address} "
            + ("--join" if joins else f"--peers {','.join(peers)}")
        )

    def write_config(self, number, data, *, joins=False):
        """Writes /etc/statehouse.toml of a machine."""
        place = self.nodes[number - 1]
        self.replacements["/var/lib/statehouse/data"] = str(self.folder / data)
        text = SETTINGS.format(name=f"n{number}", listen=place.client_address, data=data)
        if joins:
            text += f'join = true\npeer_listen = "{place.peer_address}"'
        else:
            peers = [f'n{one} = "{other.peer_address}"' for one, other in enumerate(self.nodes, 1)]
            text += "\n".join(["[peers]", *peers])
        (self.folder / "statehouse.toml").write_text(text)

    def pids(self):
        """The processes that were started and still run, in their order."""
        started = [int(pid) for pid in (self.folder / "pids").read_text().split()]
        return [pid for pid in started if self._runs(pid)]

    def kill(self, *pids):
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
            eventually(lambda pid=pid: not self._runs(pid), what=f"the end of process {pid}")

    def _runs(self, pid):
        """Whether any thread of it is left, which holds ports and locks; by now the pid may be that
        of somebody else, who works elsewhere."""
        for folder in Path(f"/proc/{pid}/task").glob("*/cwd"):
            with suppress(FileNotFoundError, ProcessLookupError):
                if folder.readlink() == self.folder:
                    return True
        return False

    def client(self, timeout=60):
        return Statehouse(self.nodes[0].client_address, timeout=timeout)
