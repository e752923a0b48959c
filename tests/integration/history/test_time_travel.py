"""Historical reads, provenance, diffs and verification on real nodes, with both clients."""

import random
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from statehouse.errors import HistoryRewrittenError, LabelNotFoundError, PointOutOfRangeError
from statehouse.models import Head, LabelChange, replay_state, state_hash

from statehouse import InvalidRequestError, check_events
from tests.fixtures import clients
from tests.helpers.agents import put, remove, values_of
from tests.helpers.background import wait_for_background_work

client = clients.of_cluster_in_both_kinds


class TestAsOf:
    def test_every_read_uses_the_views_point(self, client, agent_id):
        put(client, agent_id, "a/1", 1)
        point = put(client, agent_id, "a/2", 2)
        put(client, agent_id, "a/1", 9)
        remove(client, agent_id, "a/2")
        put(client, agent_id, "b", 3)
        view = client.as_of(point)
        assert view.commit_ts == point
        assert view.get_state(agent_id, "a/1").value == 1
        assert [record.exists for record in view.get_many(agent_id, ["a/2", "b"]).values()] == [
            True,
            False,
        ]
        assert view.list_keys(agent_id) == ["a/1", "a/2"]
        assert [record.value for record in view.scan_prefix(agent_id, "a/")] == [1, 2]
        assert list(view.snapshot(agent_id).records) == ["a/1", "a/2"]
        assert [version.version for version in view.history(agent_id, "a/1")] == [1]
        assert [change.key for change in view.blame(agent_id)] == ["a/1", "a/2"]
        assert view.explain(agent_id, "a/1").root.operations[0].value == 1
        assert [change.key for change in view.diff(agent_id, point - 1).keys] == ["a/2"]
        assert [event.commit_ts for event in view.replay(agent_id)][-1] == point
        assert client.as_of(view.committed_at).commit_ts == point

    def test_label_is_accepted_wherever_a_point_is(self, client, agent_id):
        point = put(client, agent_id, "k", 1)
        put(client, agent_id, "k", 2)
        assert client.labels.set(agent_id, "then", point, actor="x", reason="why") == point
        assert client.get_state(agent_id, "k", at="then").value == 1
        assert client.read_state_at(agent_id, "k", "then").value == 1
        assert client.get_many(agent_id, ["k"], at="then")["k"].value == 1
        assert client.list_keys(agent_id, at="then") == ["k"]
        assert client.scan_prefix(agent_id, "", at="then")[0].value == 1
        assert client.as_of("then", agent_id).commit_ts == point
        assert [event.commit_ts for event in client.replay(agent_id, end_ts="then")] == [point]
        assert [version.version for version in client.history(agent_id, "k", start_ts="then")] == [
            1,
            2,
        ]
        assert client.diff(agent_id, "then").changed[0].after.value == 2

    def test_labels_are_moved_listed_deleted_and_audited(self, client, agent_id):
        first = put(client, agent_id, "k", 1)
        client.labels.set(agent_id, "b", first)
        client.labels.set(agent_id, "a")
        client.labels.set(agent_id, "b")
        labels = client.labels.list(agent_id)
        assert [(label.name, label.version) for label in labels] == [("a", 1), ("b", 2)]
        assert labels[1].commit_ts > first
        client.labels.delete(agent_id, "b")
        assert [label.name for label in client.labels.list(agent_id)] == ["a"]
        with pytest.raises(LabelNotFoundError, match="b"):
            client.labels.delete(agent_id, "b")
        changes = [
            operation.system_change
            for event in client.replay(agent_id)
            for operation in event.operations
            if operation.system_change
        ]
        assert [(change.name, bool(change.commit_ts)) for change in changes] == [
            ("b", True),
            ("a", True),
            ("b", True),
            ("b", False),
        ]
        assert all(isinstance(change, LabelChange) for change in changes)
        assert client.list_keys(agent_id) == ["k"]

    def test_a_transaction_can_set_a_label(self, client, agent_id):
        point = put(client, agent_id, "k", 1)
        with client.begin_transaction() as tx:
            tx.write(agent_id, "k", 2)
            tx.label(agent_id, "before", point)
        assert client.get_state(agent_id, "k", at="before").value == 1

    def test_invalid_points_raise_specific_errors(self, client, agent_id):
        put(client, agent_id, "k", 1)
        invalid_points = [
            (PointOutOfRangeError, 10**12),
            (PointOutOfRangeError, datetime(2020, 1, 1, tzinfo=UTC)),
            (LabelNotFoundError, "no-such-label"),
            (InvalidRequestError, datetime(2020, 1, 1)),
        ]
        for kind, at in invalid_points:
            for call in (
                lambda at=at: client.get_state(agent_id, "k", at=at),
                lambda at=at: client.as_of(at, agent_id),
                lambda at=at: client.blame(agent_id, at),
                lambda at=at: client.explain(agent_id, "k", at),
                lambda at=at: client.diff(agent_id, at),
                lambda at=at: client.labels.set(agent_id, "x", at),
                lambda at=at: client.fork(agent_id, f"{agent_id}-fork", at),
            ):
                with pytest.raises(kind):
                    call()
        with pytest.raises(PointOutOfRangeError):
            client.as_of(datetime.now(UTC) + timedelta(days=1))
        assert values_of(client, agent_id, at=0) == {}


class TestKeyHistory:
    def test_history_returns_all_versions_with_their_commits(self, client, agent_id):
        put(client, agent_id, "k", {"a": 1}, actor="x", reason="first")
        remove(client, agent_id, "k")
        put(client, agent_id, "k", b"\x00", run_id="r")
        versions = list(client.history(agent_id, "k"))
        assert [(version.version, version.exists, version.value) for version in versions] == [
            (1, True, {"a": 1}),
            (2, False, None),
            (3, True, b"\x00"),
        ]
        assert (versions[0].metadata.actor, versions[2].metadata.run_id) == ("x", "r")
        assert {(version.agent_id, version.key) for version in versions} == {(agent_id, "k")}
        newest = client.history(agent_id, "k", reverse=True, limit=2)
        assert [version.version for version in newest] == [3, 2]
        bounded = client.history(
            agent_id, "k", start_ts=versions[1].commit_ts, end_ts=versions[1].committed_at
        )
        assert [version.version for version in bounded] == [2]
        assert list(client.history(agent_id, "never")) == []

    def test_versions_written_during_iteration_are_excluded(self, client, agent_id):
        with client.begin_transaction() as tx:
            for number in range(1000):
                tx.write(agent_id, "k", number)
        iterator = client.history(agent_id, "k")
        versions = [next(iterator)]
        put(client, agent_id, "k", "late")
        versions += iterator
        assert [version.value for version in versions] == list(range(1000))

    def test_blame_attributes_each_field(self, client, agent_id):
        first = put(client, agent_id, "k", {"a": 1, "b": [1]}, actor="x")
        second = put(client, agent_id, "k", {"a": 2, "b": [1], "c": None}, actor="y")
        put(client, agent_id, "gone", 1)
        remove(client, agent_id, "gone")
        (blamed,) = client.blame(agent_id)
        fields = {name: field.commit_ts for name, field in blamed.fields.items()}
        assert fields == {"a": second, "b": first, "c": second}
        assert (blamed.last.metadata.actor, blamed.fields["b"].metadata.actor) == ("y", "x")
        assert client.blame(agent_id, fields=False)[0].fields == {}
        assert client.blame(agent_id, first)[0].last.commit_ts == first


class TestProvenance:
    def test_explain_follows_reads_and_causes(self, client, agent_id):
        question = put(client, agent_id, "question", "where", actor="human")
        fact = put(client, agent_id, "fact", {"water": "south"}, tool_call_id="t")
        with client.begin_transaction(actor="planner", caused_by=question) as tx:
            where = tx.get(agent_id, "fact")["water"]
            tx.get(agent_id, "veto")
            tx.write(agent_id, "plan", where)
            tx.write(agent_id, "secret", "not asked about")
        explanation = client.explain(agent_id, "plan")
        assert explanation.root.commit_ts == tx.commit_ts
        assert {operation.key: operation.value for operation in explanation.root.operations} == {
            "plan": "south",
            "secret": None,
        }
        assert [cause.commit_ts for cause in explanation.causes_of(explanation.root)] == [question]
        reads = [
            (read.key, read.version, commit)
            for read, commit in explanation.reads_of(explanation.root)
        ]
        assert reads == [("fact", 1, explanation.commits[fact]), ("veto", 0, None)]
        assert set(explanation.commits) == {tx.commit_ts, question, fact}
        assert not explanation.truncated
        tree = "\n".join(explanation.tree())
        assert "planner" in tree
        assert "(absent)" in tree

    def test_a_sum_is_not_put_down_to_its_last_increment(self, client, agent_id):
        client.increment(agent_id, "stock", 900)
        assert "increment" not in str(client.explain(agent_id, "stock"))
        client.increment(agent_id, "stock", -1)
        client.transact(lambda tx: tx.write(agent_id, "ship", tx.get(agent_id, "stock") > 0))
        for key in ("stock", "ship"):
            assert "stock v2 = 899 (after an increment" in str(client.explain(agent_id, key))
        fork = f"{agent_id}-fork"
        client.fork(agent_id, fork)
        client.transact(lambda tx: tx.write(fork, "ship", tx.get(fork, "stock") > 0))
        assert "= 899 (after an increment" in str(client.explain(fork, "ship"))

    def test_limit_truncates_the_most_distant_commits(self, client, agent_id):
        cause: tuple[int, ...] = ()
        for number in range(5):
            cause = (put(client, agent_id, "k", number, caused_by=cause),)
        explanation = client.explain(agent_id, "k", limit=2)
        assert (len(explanation.commits), explanation.truncated) == (2, True)
        assert client.explain(agent_id, "k", version=1).root.operations[0].value == 0
        assert client.explain(agent_id, "never").root is None

    def test_replay_filters_by_run_cause_and_prefix(self, client, agent_id):
        first = put(client, agent_id, "k", 1, run_id=f"run-{agent_id}")
        second = put(client, agent_id, "other", 2, run_id=f"run-{agent_id}", caused_by=first)
        put(client, agent_id, "k", 3)
        by_run = client.replay(agent_id, run_id=f"run-{agent_id}")
        assert [event.commit_ts for event in by_run] == [first, second]
        assert [event.commit_ts for event in client.replay(caused_by=first)] == [second]
        prefixed = client.replay(agent_id, prefix="oth")
        assert [event.commit_ts for event in prefixed] == [second]


class TestDiff:
    def test_diff_between_points_and_between_agents(self, client, agent_id):
        put(client, agent_id, "kept", 1)
        put(client, agent_id, "plan", {"steps": [{"name": "a"}]})
        a = put(client, agent_id, "old", b"\x00")
        remove(client, agent_id, "old")
        put(client, agent_id, "plan", {"steps": [{"name": "b"}, {"name": "c"}]})
        b = put(client, agent_id, "new", None)
        diff = client.diff(agent_id, a, b)
        assert (diff.a, diff.b) == (a, b)
        assert [change.key for change in diff.added] == ["new"]
        assert [change.key for change in diff.removed] == ["old"]
        (changed,) = diff.changed
        assert [(change.path, change.kind) for change in changed.fields] == [
            ("steps[0].name", "changed"),
            ("steps[1]", "added"),
        ]
        assert not client.diff(agent_id, b)
        assert [change.key for change in client.diff(agent_id, a, b, prefix="n").keys] == ["new"]
        other = f"{agent_id}-other"
        put(client, other, "kept", 1)
        between = client.diff(agent_id, other=other)
        assert {change.key: change.kind for change in between.keys} == {
            "plan": "removed",
            "new": "removed",
        }


class TestVerification:
    @pytest.mark.network
    def test_every_node_verifies_its_history(self, client, cluster, agent_id):
        point = put(client, agent_id, "k", 1)
        wait_for_background_work(client)
        for node in cluster.nodes:
            address = node.client_address
            *_, last = client.integrity.verify(address=address)
            assert (last.ok, last.finished, last.address) == (True, True, address)
            assert last.through >= point
        *_, last = client.integrity.verify(agent_id)
        assert (last.events, last.ok) == (1, True)

    def test_consistency_with_a_saved_head_is_verified(self, client, agent_id):
        old = client.head()
        points = [put(client, agent_id, "k", number) for number in range(30)]
        with client.begin_transaction() as tx:
            pass
        client.labels.set(agent_id, "then", tx.commit_ts)
        new = client.integrity.verify_consistency(old)
        assert new.commit_ts > points[-1]
        assert client.integrity.verify_consistency(Head(0, bytes(32))).commit_ts >= new.commit_ts
        with pytest.raises(HistoryRewrittenError) as raised:
            client.integrity.verify_consistency(Head(old.commit_ts, b"\x01" * 32))
        assert raised.value.commit_ts == old.commit_ts + 1

    def test_proofs_hold_for_an_agent_and_for_a_fork(self, client, agent_id):
        put(client, agent_id, "k", {"a": "ü"}, actor="x", extra={"b": "1", "a": "2"})
        client.labels.set(agent_id, "then")
        put(client, agent_id, "raw", b"\x00\xff", caused_by=client.head().commit_ts)
        remove(client, agent_id, "raw")
        fork = f"{agent_id}-fork"
        client.fork(agent_id, fork)
        put(client, fork, "k", 2)
        for agent in (agent_id, fork):
            events = list(client.replay(agent, with_proof=True))
            result = check_events(events)
            assert result.ok, result
            assert result.events == len(events)

    def test_replaying_events_reproduces_the_state(self, client, agent_id):
        rng = random.Random(5)
        for number in range(40):
            with client.begin_transaction() as tx:
                for key in rng.sample("abcdef", 2):
                    if rng.random() < 0.3:
                        tx.delete(agent_id, key)
                    else:
                        tx.write(agent_id, key, rng.choice([number, [number], b"\x00", None]))
            if number == 20:
                client.fork(agent_id, f"{agent_id}-fork")
        put(client, f"{agent_id}-fork", "z", 1)
        for agent in (agent_id, f"{agent_id}-fork"):
            replayed = replay_state(client.replay(agent))
            assert state_hash(replayed) == state_hash(client.snapshot(agent))
            assert replayed.records == {
                key: record_as_of(record, replayed.records[key])
                for key, record in client.snapshot(agent).records.items()
            }


def record_as_of(record, replayed):
    """Return the record with the other record's served_at."""
    return replace(record, served_at=replayed.served_at)
