"""Simulates an operator's hosts on this machine, to run the procedures in the operations guide."""

import os
import re
import signal
from contextlib import suppress
from pathlib import Path

import psutil
from statehouse.testing import LocalCluster

from statehouse import Statehouse
from tests.helpers import forking, markdown
from tests.helpers.platforms import IS_LINUX
from tests.helpers.waiting import TIMEOUT_S, eventually

GUIDE = Path(__file__).resolve().parents[2] / "docs/operations"

# Start each node in the background and wait until it is up, as an operator would.
START_WRAPPER = """
statehoused() {
  case $1 in restore|recover) command statehoused "$@"; return;; esac
  local log=$(mktemp)
  command statehoused "$@" >"$log" 2>&1 &
  echo $! >>pids
  until grep -qE "now=(serving|joining|forming)" "$log"; do
    kill -0 $! || { cat "$log"; return 1; }
    sleep 0.05
  done
}
"""

CONFIG_TEMPLATE = """
name = "{name}"
listen = "{listen}"
data_dir = "{data}"
"""


def text_after(words):
    """Return the rest of the page after these words, which occur once in the operations guide."""
    pages = (page.read_text("utf-8") for page in GUIDE.glob("*.md"))
    [text] = (rest for page in pages for rest in page.split(words)[1:])
    return text


def section(heading):
    """Return the snippets under a heading of the operations guide."""
    body = text_after(f"# {heading}\n")
    return markdown.snippets(heading, re.split(r"^## ", body, flags=re.MULTILINE)[0])


class Machines:
    """Simulated hosts that share one working directory."""

    def __init__(self, directory, size=3):
        self.directory = directory
        # Never started; used only to allocate free ports.
        layout = LocalCluster(directory / "layout", nodes=size)
        self.nodes = [layout.node(number) for number in range(1, size + 1)]
        (directory / "starts").write_text(START_WRAPPER)
        self.environment = {
            **os.environ,
            "PATH": f"{forking.commands()}{os.pathsep}{os.environ['PATH']}",
            "BASH_ENV": str(directory / "starts"),
            "STATEHOUSE_URL": self.nodes[0].client_address,
        }
        self.replacements = {" &\n": "\n", "/etc/statehouse.toml": "statehouse.toml"}
        self.replacements |= {
            "sudo -E -u statehouse /opt/statehouse/bin/": "",
            "systemctl start statehoused": "statehoused --config statehouse.toml",
        }
        for number, node in enumerate(self.nodes, 1):
            self.replacements[f"127.0.0.1:5005{number}"] = node.client_address
            self.replacements[f"127.0.0.1:5105{number}"] = node.peer_address
            self.replacements[f"10.0.0.{number}:51051"] = node.peer_address

    def run_section(self, heading, selection=slice(None)):
        """Run the snippets under a heading, or the slice `selection` of them."""
        snippets = section(heading)[selection]
        executed = markdown.run(
            snippets,
            directory=self.directory,
            environment=self.environment,
            replacements=self.replacements,
        )
        assert executed > 0

    def run(self, command):
        """Run a shell command like a snippet of the guide."""
        snippet = markdown.Snippet("test", 1, "sh", command)
        markdown.run(
            [snippet], directory=self.directory, environment=self.environment, replacements={}
        )

    def node(self, number, *, joins=False):
        """Return the command-line flags of a node that uses TLS."""
        node, name = self.nodes[number - 1], f"n{number}"
        peers = [f"n{index}={peer.peer_address}" for index, peer in enumerate(self.nodes[:3], 1)]
        return (
            f"--name {name} --listen {node.client_address} --data data-{name} "
            f"--certs-dir certs/{name} --peer-listen {node.peer_address} "
            + ("--join" if joins else f"--peers {','.join(peers)}")
        )

    def write_config(self, number, data, *, joins=False):
        """Write a host's /etc/statehouse.toml."""
        node = self.nodes[number - 1]
        self.replacements["/var/lib/statehouse/data"] = str(self.directory / data)
        text = CONFIG_TEMPLATE.format(name=f"n{number}", listen=node.client_address, data=data)
        if joins:
            text += f'join = true\npeer_listen = "{node.peer_address}"'
        else:
            peers = [
                f'n{index} = "{peer.peer_address}"' for index, peer in enumerate(self.nodes, 1)
            ]
            text += "\n".join(["[peers]", *peers])
        (self.directory / "statehouse.toml").write_text(text)

    def pids(self):
        """Return the processes that are still running, in start order."""
        all_pids = [int(pid) for pid in (self.directory / "pids").read_text().split()]
        return [pid for pid in all_pids if self._is_running(pid)]

    def kill(self, *pids):
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
            eventually(
                lambda pid=pid: not self._is_running(pid), description=f"process {pid} to exit"
            )

    def _is_running(self, pid):
        """Return whether any thread of the process is left, still holding ports and locks.

        The working directory is compared because the PID may have been reused.
        """
        if not IS_LINUX:
            with suppress(psutil.Error):
                return Path(psutil.Process(pid).cwd()) == self.directory
            return False
        for directory in Path(f"/proc/{pid}/task").glob("*/cwd"):
            with suppress(FileNotFoundError, ProcessLookupError):
                if directory.readlink() == self.directory:
                    return True
        return False

    def client(self, timeout=TIMEOUT_S):
        return Statehouse(self.nodes[0].client_address, timeout=timeout)
