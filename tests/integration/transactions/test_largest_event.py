"""Whatever a node accepts, a replay delivers, although an event can be larger than its request."""

import pytest

from statehouse import Statehouse, limits


def commit_largest_event(client):
    """Names appear twice in an event with a proof, and an attribute update becomes all pairs."""
    agent = "a" * limits.NAME_BYTES_MAX
    client.set_attributes("t", {f"{n:02}".ljust(128, "n"): "v" * 256 for n in range(32)})
    with client.begin_transaction() as tx:
        for _ in range(128):
            tx.update_attributes("t", remove=["absent"])
        for number in range(limits.TRANSACTION_OPERATIONS_MAX - 128):
            tx.put(agent, f"{number}".ljust(limits.NAME_BYTES_MAX, "k"), bytes(230))
    return tx.commit_ts


@pytest.mark.parametrize("is_embedded", [False, True])
def test_largest_event_does_not_stop_replays(statehouse_server, tmp_path, agent_id, is_embedded):
    url = str(tmp_path / "data") if is_embedded else statehouse_server.url
    with Statehouse(url, agent_id.ljust(limits.NAME_BYTES_MAX, "n"), timeout=60) as client:
        large, last = commit_largest_event(client), client.put("other", "key", 1)
        events = client.replay(start_ts=large, with_proof=True, with_reads=True)
        assert [len(event.operations) for event in events] == [1024, 1]
        watch = client.replay(start_ts=large, follow=True)
        assert [next(watch).commit_ts for _ in range(2)] == [large, last]
        watch.close()
