"""Commands that change the members or vouch for a cluster never choose between two clusters."""

import pytest
from statehouse.cli.main import run
from statehouse.errors import MixedClustersError
from statehouse.testing import LocalCluster

from statehouse import Statehouse
from tests.fixtures import directories, nodes

pytestmark = pytest.mark.extended


production = nodes.cluster_of_one


@pytest.fixture(scope="module")
def mixed_url(production):
    with LocalCluster(nodes=1) as staging:
        yield f"{staging.endpoints},{production.endpoints}"


@pytest.fixture(scope="module")
def leftover():
    """A cluster of which only one node runs, without a leader."""
    with LocalCluster(nodes=2) as cluster:
        cluster.kill(2)
        cluster.wait(lambda reports: not reports[0].serving, writes=False)
        yield cluster


_in_empty_directory = directories.work_in_tmp_path


@pytest.mark.parametrize(
    "command",
    [
        "cluster remove n1",
        "cluster add 127.0.0.1:1",
        "cluster update 127.0.0.1:1",
        "cluster transfer-leader",
        "cluster can-stop n1",
        "cluster can-stop n9",
        "backup now.backup",
        "backup --stale now.backup",
        "verify",
        "verify --witness witness --new-witness",
    ],
)
def test_a_command_refuses_and_leaves_no_file(mixed_url, command, capsys, tmp_path):
    assert run(["--url", mixed_url, *command.split()]) == 1
    assert "remove one of them from STATEHOUSE_URL" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_the_client_verifies_only_a_node_that_is_named(mixed_url):
    with Statehouse(mixed_url) as client:
        with pytest.raises(MixedClustersError):
            list(client.integrity.verify())
        assert list(client.integrity.verify(address=client.cluster.status().address))[-1].ok


def test_status_first_advises_to_correct_the_url(mixed_url, capsys):
    assert run(["--url", mixed_url, "cluster", "status"]) == 1
    advice = capsys.readouterr().err
    assert advice.index("Correct the URL") < advice.index("stop")


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("command", ["backup now.backup", "verify", "cluster transfer-leader n1"])
def test_a_leftover_is_passed_over(production, leftover, order, command, capsys):
    url = ",".join([leftover.endpoints, production.endpoints][::order])
    assert run(["--url", url, "-o", "json", *command.split()]) == 0
    with production.client() as client:
        status = client.cluster.status()
    output = capsys.readouterr().out
    assert status.cluster_id in output or status.address in output


@pytest.mark.parametrize("command", ["backup --stale now.backup", "verify"])
def test_the_check_needs_no_leader(leftover, command, capsys):
    run(["--url", leftover.endpoints, "-o", "json", *command.split()])
    assert '"n1"' in capsys.readouterr().out
