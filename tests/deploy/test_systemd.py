"""The production guide works on four hosts with systemd, while a team uses the cluster."""

import re
from contextlib import ExitStack

import pytest

from tests.deploy.lab.hosts import Host
from tests.deploy.lab.sandbox import LOGS
from tests.deploy.lab.shell import WEB_CERTIFICATE, Shell, guide
from tests.deploy.team import Team
from tests.helpers.corruption import corrupt_largest_table
from tests.helpers.machines import text_after

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600), pytest.mark.xdist_group("hosts")]


@pytest.fixture
def hosts():
    with ExitStack() as stack:
        yield {name: stack.enter_context(Host(name)) for name in ("n1", "n2", "n3", "web")}


@pytest.fixture
def shell(hosts, tmp_path):
    """The operator's shell, after installing everything."""
    shell = Shell(tmp_path, LOGS / "systemd.log", guide("**Start each session**"))
    shell.run(guide("**Install the packages.**"))
    shell.run(guide("**Start the nodes.**"))
    shell.run(WEB_CERTIFICATE, guide("**Add the gateway, the console and the backups.**"))
    shell.run(guide("**Create the users**"))
    return shell


@pytest.fixture
def team(shell, monkeypatch):
    monkeypatch.chdir(shell.directory)
    monkeypatch.setenv("STATEHOUSE_CA", "certs/ca.crt")
    team = Team()
    shell.preamble += "\nunset STATEHOUSE_CA"  # Only the team has it.
    yield team
    team.stops()


def disaster_recovery() -> list[str]:
    """Return the steps of recovery.md, with the production guide's files and hosts."""
    text = text_after("# Disaster recovery\n").partition("\n## ")[0]
    restore = re.search(r"^\$ (sudo -E -u statehouse .*)", text, re.MULTILINE)[1]
    restore = restore.replace("s3://backups/prod", "/var/lib/statehouse")
    restore = restore.replace("tuesday.backup", "$newest")
    restarts = re.findall(r"`(systemctl restart [^`]*)`", text)
    return [
        'for node in $nodes; do on $node "systemctl stop statehoused"; done',
        'for node in $nodes; do on $node "cd /var/lib/statehouse; mv data lost"; done',
        f'on n1 "{restore}"',
        'for node in $nodes; do on $node "systemctl start statehoused"; done',
        "for node in n2 n3; do statehousectl cluster add $node:51051; done",
        "statehousectl verify",
        *(f'on web "{restart}"' for restart in restarts),
    ]


def test_production_guide(hosts, shell, team):
    # The timer is real. Its runs would race with the backups and the damage below.
    hosts["web"].run("systemctl is-active statehouse-backup.timer")
    hosts["web"].run("systemctl stop statehouse-backup.timer")
    team.works()
    team.edits()
    shell.run(guide("**Expire idle threads**"))
    shell.run(guide("**Rotate the CA**"))
    team.works()
    shell.run(guide("**Restart the nodes in turn**"))
    team.works()
    shell.run(guide("**Take a backup now.**"))

    # A backup writes the node's tables, and a second one finds the damage before its scrub.
    shell.run("statehousectl backup --node n2 good.backup")
    corrupt_largest_table(hosts["n2"].root / "var/lib/statehouse/data")
    assert "on n2 is corrupt" in shell.fails("statehousectl backup --node n2 bad.backup")
    assert not (shell.directory / "bad.backup").exists()
    shell.run(guide("**Take a backup now.**"))
    team.works()
    shell.run(guide("**Replace a node**"))
    team.works()
    team.stops()
    team.lost_nothing()

    shell.run(guide("**Take a backup now.**"))
    shell.run(guide("**If all disks are lost**"), *disaster_recovery())
    team.lost_nothing()
    team.is_monitored(hosts["web"].run("journalctl --all --output=cat --unit='statehouse-*'"))

    hosts["n3"].run("systemctl kill --signal=KILL statehoused")
    shell.run("until statehousectl cluster status; do sleep 1; done")
    assert hosts["n3"].run("systemctl show statehoused --property=NRestarts") == "NRestarts=1\n"
