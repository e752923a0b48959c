"""A data directory and a backup written by commit 868b382c stay readable and usable.

tests/data/level-5 was made by running `write_first_day` and `write_second_day` of level_5_data.py
against a node of that commit, taking a backup, and killing the node so that a log tail remains.
The generator, tests/compat/make_level_5_data.py, is in the git history.
"""

import pytest
from statehouse_server.core.feature_levels import FEATURE_LEVEL

from statehouse import EffectFailedError, EffectUnknownError, Statehouse, check_events
from tests.compat.level_5_data import expected, query_results, unpack
from tests.helpers.shifted_node import ShiftedNode
from tests.helpers.waiting import eventually

EXPECTED = expected("engine")
# The one intended difference: a fork's replay now has its parent's two erasures as well.
EXPECTED["answers"]["support-copy"]["events"] += EXPECTED["answers"]["support"]["events"][-3:-1]


@pytest.mark.parametrize(
    "source", ["data directory", pytest.param("backup", marks=pytest.mark.slow)]
)
def test_old_data_gives_the_same_results_and_accepts_writes(source, tmp_path):
    with ShiftedNode(tmp_path) as node:
        unpack(tmp_path)
        if source == "backup":
            node.restore("node.backup", "restored", "--no-erasures")
        node.start()
        with Statehouse(node.url) as client:
            eventually(lambda: client.cluster.status().level == FEATURE_LEVEL)
            assert query_results(client, EXPECTED["last"]) == EXPECTED["answers"]
            assert_verifies(client)
            continue_forks(client)
            continue_generations(client)
            continue_effects(client)
            results_before_restart = query_results(client, EXPECTED["last"])
        node.kill()
        node.start()
        with Statehouse(node.url) as client:
            assert query_results(client, EXPECTED["last"]) == results_before_restart
            assert_verifies(client)


def assert_verifies(client):
    result = list(client.verify())[-1]
    assert result.ok, result.fault
    assert check_events(client.replay(everything=True, with_proof=True), complete=True).ok


def continue_forks(client):
    # The earlier merge is the merge base, so "goal" is neither copied again nor a conflict.
    merge = client.merge("scout-east", "scout")
    assert [(written.key, written.value) for written in merge.written] == [("camp", "east")]
    assert client.increment("scout", "steps", 1) == 301
    client.fork("sensor", "sensor-copy", "calibrated")
    assert client.get("sensor-copy", "reading") == 2


def continue_generations(client):
    old = client.get_state("desk", "note")
    with client.begin_transaction() as tx:
        tx.write("desk", "note", "new", if_version=old.version)
        tx.create("desk", "goal", "new")
        tx.write("closed", "note", "new", if_absent=True)
    assert tx.results[1] is True
    assert tx.versions[0] == old.version + 1
    assert client.erase("desk", key="note", timeout=60).waiting == ()
    assert [version.value for version in client.history("desk", "note") if version.exists] == []
    assert client.get("desk-copy", "note") is None
    assert client.get("desk-copy", "goal") == "only in the first generation"


def continue_effects(client):
    def must_not_run():
        pytest.fail("the action ran again")

    receipt = client.effect("billing", "run-1", "charge", must_not_run, arguments={"cents": 500})
    assert receipt == {"receipt": 17}
    with pytest.raises(EffectFailedError, match="declined"):
        client.effect("billing", "run-1", "refund", must_not_run)
    with pytest.raises(EffectUnknownError):
        client.effect("billing", "run-1", "mail", must_not_run)
    client.resolve_effect("billing", *client.unknown_effects("billing"), result="sent")
    assert client.effect("billing", "run-1", "mail", must_not_run) == "sent"
    with client.lease("billing", "printer") as lease:
        assert list(lease.token) > client.get("billing", "token")
