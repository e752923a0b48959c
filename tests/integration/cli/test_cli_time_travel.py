"""statehousectl's history commands: history, blame, diff, fork, merge, watch and verify."""

import io
import json
import threading
from contextlib import suppress
from pathlib import Path

import pytest
from statehouse._client.algorithms.verify import check_events
from statehouse.cli.common import history_file
from statehouse_server.core import keys
from statehouse_server.storage.database import Database

from statehouse import Statehouse
from tests.helpers.shell import Shell
from tests.helpers.waiting import TIMEOUT_S, eventually


@pytest.fixture
def client(cluster):
    with Statehouse(url=cluster.endpoints) as connection:
        yield connection


@pytest.fixture
def commit_timestamps(client, agent_id):
    """Write two versions of a plan and a step based on the second; return their commit_ts."""
    commits = []
    for direction, actor in (("north", "ada"), ("south", "ben")):
        tx = client.begin_transaction(actor=actor, reason=f"{direction} is dry", run_id="run-1")
        tx.write(agent_id, "plan", {"find": "water", "way": direction})
        commits.append(tx.commit())
    tx = client.begin_transaction(actor="walker", caused_by=commits[0])
    direction = tx.get(agent_id, "plan")["way"]
    tx.write(agent_id, "step", {"go": direction})
    commits.append(tx.commit())
    return commits


def _json(ctl, *arguments):
    return json.loads(ctl.output(*arguments, "-o", "json"))


# -- History, provenance and diffs


def test_history_blame_and_explain_trace_a_value_to_its_sources(ctl, agent_id, commit_timestamps):
    versions = [
        json.loads(line)
        for line in ctl.output("history", agent_id, "plan", "-o", "json").splitlines()
    ]
    assert [version["commit_ts"] for version in versions] == commit_timestamps[:2]
    newest = ctl.output("history", agent_id, "plan", "--reverse", "--limit", "1")
    assert "ben: south is dry" in newest
    blame_by_key = {key["key"]: key for key in _json(ctl, "blame", agent_id)}
    fields = blame_by_key["plan"]["fields"]
    assert (fields["find"]["commit_ts"], fields["way"]["commit_ts"]) == (
        commit_timestamps[0],
        commit_timestamps[1],
    )
    commits = _json(ctl, "explain", agent_id, "step")["commits"]
    assert [commit["commit_ts"] for commit in commits] == [
        commit_timestamps[2],
        commit_timestamps[1],
        commit_timestamps[0],
    ]
    tree = ctl.output("explain", agent_id, "step")
    assert [tree.count(name) for name in ("walker", "ada", "ben")] == [1, 1, 1]


def test_point_can_be_a_commit_ts_a_timestamp_or_a_label(ctl, agent_id, commit_timestamps):
    assert ctl.output("label", "set", agent_id, "before", "--at", str(commit_timestamps[0])) == (
        f"before is commit {commit_timestamps[0]}\n"
    )
    timestamp = _json(ctl, "get", agent_id, "plan", "--version", "1")["committed_at"]
    for point in (str(commit_timestamps[0]), timestamp, "before"):
        assert _json(ctl, "get", agent_id, "plan", "--at", point)["version"] == 1
        changes = _json(ctl, "diff", agent_id, point)["keys"]
        assert [(key["key"], key["kind"]) for key in changes] == [
            ("plan", "changed"),
            ("step", "added"),
        ]
    assert [field["path"] for field in changes[0]["fields"]] == ["way"]
    assert ctl("diff", agent_id, "before", "--exit-code").returncode == 1
    assert ctl("diff", agent_id, str(commit_timestamps[2]), "--exit-code").returncode == 0
    ctl.output("label", "delete", agent_id, "before")
    assert "has no label 'before'" in ctl("diff", agent_id, "before").stderr


def test_fork_diverges_and_is_merged_back(ctl, agent_id, commit_timestamps):
    fork = f"{agent_id}-fork"
    ctl.output("fork", agent_id, fork, "--at", str(commit_timestamps[1]))
    assert _json(ctl, "keys", fork) == ["plan"]
    ctl.output("put", fork, "plan", '{"find": "shade"}')
    ctl.output("put", fork, "list/a", "[1]")
    ctl.output("put", agent_id, "plan", '{"find": "rest"}')
    assert [child["agent_id"] for child in _json(ctl, "lineage", agent_id)["forks"]] == [fork]
    failed = ctl("merge", fork, agent_id)
    assert (failed.returncode, failed.stdout.splitlines()[0]) == (1, "! plan")
    assert _json(ctl, "get", agent_id, "plan")["value"] == {"find": "rest"}
    assert "would write 2 keys" in ctl.output(
        "merge", fork, agent_id, "--dry-run", "--strategy", "source"
    )
    merged = _json(ctl, "merge", fork, agent_id, "--strategy", "plan=source")
    assert sorted(key["key"] for key in merged["written"]) == ["list/a", "plan"]
    assert _json(ctl, "get", agent_id, "plan")["value"] == {"find": "shade"}
    assert "nothing new" in ctl.output("merge", fork, agent_id)
    for agent in (agent_id, fork):
        assert "state hash" in ctl.output("replay", agent, "--verify")
        assert "state hash" in ctl.output(
            "replay", agent, "--verify", "--until", str(commit_timestamps[1])
        )


def test_invalid_requests_print_a_one_line_error(ctl, agent_id, commit_timestamps):
    ctl.output("fork", agent_id, f"{agent_id}-twin")
    ctl.output("put", f"{agent_id}-other", "k", "1")
    for arguments in (
        ("get", agent_id, "plan", "--at", "1000000000"),
        ("get", agent_id, "plan", "--at", "1999-01-01T00:00:00Z"),
        ("get", agent_id, "plan", "--at", "no-such-label"),
        ("label", "set", agent_id, "12"),
        ("label", "set", agent_id, "2031-05-01T12:00:00Z"),
        ("label", "delete", agent_id, "no-such-label"),
        ("fork", agent_id, f"{agent_id}-twin"),
        ("fork", f"{agent_id}-missing", f"{agent_id}-new"),
        ("merge", agent_id, f"{agent_id}-other"),
        ("cursor", "delete", f"{agent_id}-missing"),
        ("verify", "--file", __file__),
    ):
        result = ctl(*arguments)
        assert (result.returncode, result.stdout) == (1, ""), arguments
        assert result.stderr.startswith("Error: "), arguments
        assert len(result.stderr.splitlines()) == 1, arguments


# -- Stepping through a replay


def test_replay_step_reads_commands_from_stdin(ctl, agent_id, commit_timestamps):
    commands = f"n\nn\nn\np\ng {commit_timestamps[0]}\np\ns\ng 1000000000\nq\n"
    result = ctl("replay", agent_id, "--step", stdin=commands)
    assert result.returncode == 0, result.stderr
    lines = result.stdout.splitlines()
    steps = [int(line.split()[1]) for line in lines if line.startswith("commit ")]
    assert steps == [*commit_timestamps, commit_timestamps[1], commit_timestamps[0]]
    assert '      ~ way: "north" -> "south"' in lines
    assert lines[-2] == f"state at commit {commit_timestamps[0]}: 1 key"
    assert result.stderr.splitlines() == [
        "this is the last event",
        "this is the first event",
        "no event at or after 1000000000",
    ]
    run_output = ctl.output("replay", agent_id, "--step", "--run", "run-1", stdin="n\nn\n")
    assert run_output.count("run_id") == 2


# -- Watching


class WatchProcess:
    """A running `watch` command and the values it has printed."""

    def __init__(self, ctl, *arguments):
        self.process = ctl.start("watch", *arguments, "-o", "json")
        self.seen = []
        self._listener = threading.Thread(target=self._listen)
        self._listener.start()

    def _listen(self):
        for line in self.process.stdout:
            self.seen.append(json.loads(line)["operations"][0]["value"])

    def stop(self, signal):
        """Send the signal and return the exit code and standard error."""
        self.process.send_signal(signal)
        code = self.process.wait(timeout=TIMEOUT_S)
        self._listener.join()
        stderr = self.process.stderr.read()
        self.process.stdout.close()
        self.process.stderr.close()
        return code, stderr.strip()


def _write(client, agent_id, number):
    with client.begin_transaction() as tx:
        tx.write(agent_id, "k", number)


@pytest.mark.slow
def test_subscription_survives_its_own_crash_and_leader_failure(fresh_cluster, agent_id):
    cluster = fresh_cluster()
    ctl = Shell(cluster)
    arguments = (agent_id, "--subscribe", "mailer")
    with Statehouse(url=cluster.endpoints) as client:
        _write(client, agent_id, 0)
        first = WatchProcess(ctl, *arguments, "--after", "0")
        for number in range(1, 20):
            if number == 10:
                cluster.kill(eventually(cluster.leader, description="a leader"))
            _write(client, agent_id, number)
        eventually(lambda: len(first.seen) >= 20, description="twenty events")
        assert first.seen == list(range(20)), "events must arrive once and in order"
        first.stop(9)
        for number in range(20, 25):
            _write(client, agent_id, number)
        second = WatchProcess(ctl, *arguments)
        eventually(lambda: 24 in second.seen, description="the missed events")
        assert second.stop(2) == (130, "")
    assert second.seen in (list(range(19, 25)), list(range(20, 25))), (
        "the last event may be redelivered"
    )


# -- Verification


def test_exported_history_is_verified_offline(ctl, agent_id, commit_timestamps, tmp_path):
    file = tmp_path / "history.jsonl"
    (tmp_path / "raw").write_bytes(bytes(range(256)))
    ctl.output("put", agent_id, "raw", "--bytes-file", str(tmp_path / "raw"))
    ctl.output("delete", agent_id, "step", "--reason", "done")
    ctl.output("label", "set", agent_id, "end")
    ctl.output("fork", agent_id, f"{agent_id}-fork")
    ctl.output("dump", f"{agent_id}-fork", "--history", "-o", str(file))
    assert "7 events" in ctl.output("verify", "--file", str(file))
    forgeries = list(_forged(file.read_text()))
    assert len(forgeries) > 40
    for description, text in forgeries:
        _, events = history_file.read(io.StringIO(text))
        with suppress(history_file.HistoryFileError):
            assert not check_events(events).ok, description


def _forged(text):
    """Yield copies of the file that each alter one hashed field of one event."""
    lines = text.splitlines(keepends=True)
    yield "agent ID", text.replace('-fork","head"', '","head"', 1)
    for number, line in enumerate(lines[1:-1], 1):
        for path, forged in _forged_events(json.loads(line)):
            changed = [*lines[:number], json.dumps(forged) + "\n", *lines[number + 1 :]]
            yield f"line {number}: {path}", "".join(changed)


def _forged_events(event):
    for name in ("txn_id", "commit_ts", "hash", "previous_hash", "body", "metadata"):
        yield name, {**event, name: _altered(event[name])}
    yield "committed_at", {**event, "committed_at": "2031-05-01T12:00:00+00:00"}
    yield "operations", {**event, "operations": event["operations"][1:]}
    for index, operation in enumerate(event["operations"]):
        for name in ("agent_id", "namespace", "version", "key", "value", "value_base64", "deleted"):
            if name in operation and not (name == "value" and "value_base64" in operation):
                forged = {**operation, name: _altered(operation[name])}
                operations = [
                    *event["operations"][:index],
                    forged,
                    *event["operations"][index + 1 :],
                ]
                yield f"operation {index} {name}", {**event, "operations": operations}


def _altered(value):
    if isinstance(value, bool):
        return not value
    if isinstance(value, int):
        return value + 1
    if isinstance(value, dict):
        return {**value, "actor": "mallory"}
    # The result also differs as case-insensitive hexadecimal.
    return ("B" if value[0] in "aA" else "A") + value[1:] if value else "A"


@pytest.mark.slow
def test_verify_names_the_tampered_node_and_event(fresh_cluster, agent_id):
    cluster = fresh_cluster()
    ctl = Shell(cluster)
    for number in range(5):
        ctl.output("put", agent_id, f"k{number}", '"truth"')
    assert "all 3 nodes hold the same history" in ctl.output("verify")
    assert "all 3 nodes hold the same history" in ctl.output("verify", "--agent", agent_id)
    cluster.stop_node(2)
    unchecked = ctl("verify")
    assert (unchecked.returncode, "n2" in unchecked.stderr) == (1, True)
    _change_value(cluster.node(2).data, agent_id, "k3")
    cluster.restart(2)
    for scope in ((), ("--agent", agent_id)):
        result = ctl("verify", *scope)
        assert result.returncode == 1
        assert result.stderr.startswith("n2 at ")
        assert "commit 4: the value of version 1 of key 'k3' has the wrong hash" in result.stderr
    report = json.loads(ctl("verify", "-o", "json").stdout)
    assert [(node["name"], node["bad_commit_ts"]) for node in report["nodes"]] == [
        ("n1", None),
        ("n2", 4),
        ("n3", None),
    ]
    cluster.restart(2)
    status = ctl("cluster", "status")
    assert status.returncode == 1
    assert "on n2, its history failed verification at commit_ts 4" in status.stderr


def _change_value(data: Path, agent_id: str, key: str) -> None:
    """Overwrite a stored value directly in the database."""
    (path,) = (data / "state").glob("db-*[0-9]")
    database = Database(path)
    record_key = keys.latest_key("default", agent_id, key)
    row = database.first(keys.Table.RECORDS, record_key)
    assert row is not None
    changed = row[1].replace(b"truth", b"fraud")
    assert changed != row[1]
    database.write([(keys.Table.RECORDS, row[0], changed)], [])
    database.sync()
    database.release()
