"""The `replay`, `tail` and `inspect` commands."""

import json
import re
from contextlib import suppress

import pytest
from statehouse._values.formatting import format_ts
from statehouse.errors import EffectFailedError
from statehouse.models.effects import is_routine_lease
from statehouse.models.events import LeaseChange, Operation
from statehouse.models.state import Snapshot

from statehouse import Statehouse


@pytest.fixture
def history(client, ts):
    """Write the keys k00 to k11 of agent a, one per commit."""
    for number in range(12):
        client.put("a", f"k{number:02}", number, actor="me")


def keys(result):
    return [re.search(r"key=(\S+)", line)[1] for line in result.lines]


def test_replay_prints_one_line_per_operation(ctl, client, ts, history):
    lines = ctl("replay", "a").lines
    assert len(lines) == 12
    assert lines[0].split() == [
        *format_ts(client.get_state("a", "k00").committed_at).split(),
        *(
            f"commit={ts(1)}",
            f"ns={client.namespace}",
            "agent=a",
            "WRITE",
            "key=k00",
            "v=1",
            "0",
            "me",
        ),
    ]


def test_fields_of_a_line_can_be_pasted_into_other_commands(ctl):
    ctl("put", "a", "plan/" + "step-by-step/" * 9 + "end", 1, "--reason", "it rained")
    (line,) = ctl("replay", "a").lines
    fields = dict(field.split("=") for field in line.split() if "=" in field)
    assert line.endswith("statehousectl: it rained")
    assert ctl("get", fields["agent"], fields["key"], "--at", fields["commit"]).code == 0
    assert ctl("replay", "a", "--start-ts", " ".join(line.split()[:2])).lines == [line]


@pytest.mark.parametrize("command", ["replay", "tail"])
def test_an_empty_agent_is_the_whole_namespace(ctl, command):
    ctl("put", "a", "first", "1")
    ctl("put", "b", "second", "2")
    assert keys(ctl(command, "")) == ["first", "second"]


def test_bounds_are_inclusive(ctl, ts, history):
    assert keys(ctl("replay", "a", "--start-ts", ts(3), "--end-ts", ts(5))) == ["k02", "k03", "k04"]


@pytest.mark.parametrize("options", [[], ["--json"]])
def test_limit_counts_from_the_end_unless_there_is_a_start(ctl, ts, history, options):
    def lines(*arguments):
        return ctl("replay", "a", *arguments, *options).lines

    everything = lines("--limit", 0)
    assert len(everything) == 12
    assert lines("--limit", 4) == everything[-4:]
    assert lines("--limit", 10**12) == everything
    assert lines("--limit", 2, "--end-ts", ts(5)) == everything[3:5]
    assert lines("--limit", 2, "--start-ts", ts(3)) == everything[2:4]


@pytest.mark.parametrize("options", [["--json"], ["-o", "json"]])
def test_json_has_one_event_per_line(ctl, ts, history, options):
    events = [json.loads(line) for line in ctl("replay", "a", *options).lines]
    assert [event["commit_ts"] for event in events] == list(range(ts(1), ts(13)))
    assert events[0]["operations"][0]["value"] == 0
    assert {"txn_id", "namespace", "agent_id"} <= events[0].keys()


def test_reads_previous_values_and_previews(ctl, client):
    client.put("a", "input", 1)
    client.put("a", "k", "old")
    with client.begin_transaction() as tx:
        tx.write("a", "k", "x" * 100 * tx.get("a", "input"))
    options = ["--with-reads", "--with-before", "--preview-bytes", 9]
    plain, detailed = (ctl("replay", "a", "--json", *extra).lines[-1] for extra in ([], options))
    assert [part in plain for part in ('"input"', '"old"', "x" * 100)] == [False, False, True]
    assert [part in detailed for part in ('"input"', '"old"', "x" * 100)] == [True, True, False]


def test_verbose_shows_payloads(ctl, history):
    text = ctl("replay", "a", "--verbose", "--limit", 1).out
    assert "payload:" in text
    assert "txn=" in text


@pytest.mark.parametrize("options", [[], ["--step"]])
def test_an_unknown_agent_is_told_from_an_empty_range(ctl, client, options):
    client.put("scout", "k", 1)
    typo = ctl("replay", "scuot", *options)
    assert typo.code == 0
    assert f"agent 'scuot' not found in namespace {client.namespace!r}" in typo.out
    empty = ctl("replay", "scout", "--run", "other", *options)
    assert (empty.code, empty.out) == (0, "Agent 'scout' has no events in that range.\n")


def test_empty_history(ctl):
    for command in ("replay", "tail"):
        assert ctl(command, "a", "-o", "json").out == ""
    assert "Events: 0" in ctl("inspect", "a").out
    assert json.loads(ctl("inspect", "a", "-o", "json").out)["key_count"] == 0


def test_tail_shows_the_last_operations(ctl, history):
    assert keys(ctl("tail", "a", "-n", 2)) == ["k10", "k11"]
    assert len(ctl("tail", "a").lines) == 10
    assert ctl("tail", "a", "-n", 0).lines == []
    assert len(ctl("tail", "a", "-n", 3, "-o", "json").lines) == 3


def test_inspect_summarizes_keys_and_events(ctl, history):
    result = ctl("inspect", "a")
    assert {"Keys: 12", "  ... and 2 more", "Events: 12"} <= set(result.lines)
    assert "key=k11" in result.lines[-1]
    assert "key=k05" not in result.out


def test_inspect_as_json(ctl, ts, history):
    summary = json.loads(ctl("inspect", "a", "-o", "json").out)
    assert (summary["key_count"], summary["event_count"], summary["served_at"]) == (12, 12, ts(12))
    assert [event["commit_ts"] for event in summary["recent"]] == list(range(ts(8), ts(13)))


@pytest.fixture
def sample_data(ctl):
    """Agent a has the commits 1, 3, 4 and 5."""
    ctl("put", "a", "goal", '{"find": "water", "way": [1, 2]}', "--reason", "it is dry")
    ctl("put", "other", "k", 1)
    ctl("put", "a", "goal", '{"find": "shade", "way": [1, 2, 3]}')
    ctl("put", "a", "note", '"hot"')
    ctl("delete", "a", "note")


@pytest.fixture
def step(ctl, sample_data):
    def step(*commands, options=()):
        return ctl("replay", "a", "--step", *options, stdin="\n".join(commands) + "\n")

    return step


@pytest.fixture
def visited(ts):
    """Return the commits that a step session showed, numbered from the start of the test."""
    return lambda result: [
        int(line.split()[1]) - ts(0) for line in result.lines if line.startswith("commit ")
    ]


def test_step_shows_metadata_and_changes(step, client):
    headers = [f"commit {e.commit_ts}  {format_ts(e.committed_at)}" for e in client.replay("a")]
    assert step("n", "n", "n", "q").lines == [
        headers[0],
        '  actor: "statehousectl"',
        '  reason: "it is dry"',
        '  + goal v1  {"find":"water","way":[1,2]}',
        headers[1],
        '  actor: "statehousectl"',
        '  ~ goal v2  {"find":"shade","way":[1,2,3]}',
        '      ~ find: "water" -> "shade"',
        "      + way[2]: 3",
        headers[2],
        '  actor: "statehousectl"',
        '  + note v1  "hot"',
        headers[3],
        '  actor: "statehousectl"',
        "  - note v2",
    ]


def test_step_moves_forward_back_and_to_a_point(step, visited, client, ts):
    last = client.get_state("a", "note").committed_at.isoformat()
    result = step("", "n", "p", f"g {ts(4)}", f"g {ts(2)}", f"g {last}")
    assert visited(result) == [1, 3, 4, 3, 4, 3, 5]
    assert result.err == ""


def test_step_stays_in_place_at_either_end_and_on_invalid_input(step, visited, ts):
    result = step("p", f"g {ts(5)}", "n", f"g {ts(99)}", "g nowhere", "g", "fly", "p")
    assert visited(result) == [1, 5, 4]
    notes = result.err.splitlines()
    assert notes[:2] == ["this is the first event", "this is the last event"]
    expected = zip((f"after {ts(99)}", "nowhere", "expected", "'fly'"), notes[2:], strict=True)
    assert all(word in note for word, note in expected), notes


def test_step_survives_invalid_utf8(ctl, sample_data, visited):
    assert visited(ctl("replay", "a", "--step", stdin=b"\xff\nn\n")) == [1, 3]


def test_step_help(step):
    assert [line[0] for line in step("h").err.splitlines()] == ["n", "g", "s", "q"]


def test_step_shows_the_state_at_the_current_event(step, ts):
    lines = step("s", f"g {ts(4)}", "s", "s goal", "s draft").lines
    assert lines.count(f"state at commit {ts(1)}: 1 key") == 1
    state = lines[lines.index(f"state at commit {ts(4)}: 2 keys") + 1 :]
    assert state[:2] == ['  goal v2  {"find":"shade","way":[1,2,3]}', '  note v1  "hot"']
    assert state[2:4] == ["goal v2", "{"]


def test_step_respects_bounds_and_runs(ctl, step, visited, client, ts):
    assert visited(step("n", "n", options=("--start-ts", ts(2), "--until", ts(3)))) == [3]
    assert visited(step("n", f"g {ts(1)}", options=("--start-ts", ts(2)))) == [3, 4, 3]
    client.put("a", "goal", 1, run_id="r-1")
    assert visited(step("n", options=("--run", "r-1"))) == [6]
    assert len(ctl("replay", "a", "--run", "r-1").lines) == 1


def test_step_as_json(step, ts):
    lines = step("n", "s", "s goal", "h", options=("--json",)).lines
    first, second, state, record = map(json.loads, lines)
    assert (first["commit_ts"], second["commit_ts"]) == (ts(1), ts(3))
    assert list(state["records"]) == ["goal"]
    assert record["version"] == 2


def test_verify_compares_replayed_and_stored_state(ctl, ts, sample_data):
    assert ": 1 key, state hash" in ctl("replay", "a", "--verify").lines[0]
    document = json.loads(ctl("replay", "a", "--verify", "--until", ts(4), "-o", "json").out)
    assert (document["ok"], document["commit_ts"], document["keys"]) == (True, ts(4), 2)
    assert document["replayed_hash"] == document["state_hash"]


def test_verify_fails_on_a_mismatch(ctl, client, ts, sample_data, monkeypatch):
    forged = Snapshot(client.namespace, "a", ts(5), {})
    monkeypatch.setattr(Statehouse, "snapshot", lambda *_, **__: forged)
    result = ctl("replay", "a", "--verify")
    assert (result.code, result.out) == (1, "")
    assert "statehousectl verify" in result.err
    assert json.loads(ctl("replay", "a", "--verify", "-o", "json").out)["ok"] is False


def test_an_increment_shows_its_amount(ctl, client):
    client.put("team", "budget", 100)
    with client.begin_transaction() as tx:
        tx.increment("team", "budget", -30)
        tx.increment("team", "budget", 5)
    client.put("team", "budget", 80)
    values = [line.partition("v=")[2] for line in ctl("replay", "team").lines]
    assert values == ["1  100", "2  70 (-30)  by=add", "3  75 (+5)  by=add", "4  80"]


@pytest.mark.parametrize(
    "arguments",
    [
        ("replay", "a", "--start-ts", "1798886598"),
        ("replay", "a", "--end-ts", "1798886598000"),
        ("get", "a", "k", "--at", "1798886598000000"),
        ("erase", "a", "--key", "k", "--before", "1798886598"),
        ("watch", "a", "--after", "1798886598"),
        ("impact", "a", "k", "--after", "1798886598"),
    ],
)
def test_a_unix_time_is_not_taken_for_a_commit(ctl, client, arguments):
    client.put("a", "k", 1)
    result = ctl(*arguments)
    assert result.code == 2
    assert "looks like a Unix time" in result.err
    assert "2027-01-02T10:43:18Z" in result.err
    assert client.get("a", "k") == 1


def test_a_range_may_end_far_beyond_the_last_commit(ctl, client):
    client.put("a", "k", 1)
    assert ctl("replay", "a", "--end-ts", "9999999999").out == ctl("replay", "a").out != ""


def test_an_effect_is_two_lines_and_its_lease_is_only_in_raw_output(ctl, client):
    client.effect("a", "run-1", "charge", lambda: 17, key="order/7", arguments=5, actor="anna")
    for command in ("replay", "tail"):
        assert [line.partition("agent=a  ")[2] for line in ctl(command, "a").lines] == [
            "EFFECT  charge order/7  begun  5  anna  run=run-1",
            "EFFECT  charge order/7  done  17  anna  run=run-1",
        ]
    record = "effects/run-1/charge/order%2F7"
    for command in (["replay", "a", "--verbose"], ["explain", "a", record]):
        text = "\n".join(ctl(*command).lines)
        assert ('"done"' in text, "lease" in text) == (True, False)
    assert sum(f"lease {record}" in line for line in ctl("replay", "a", "--raw").lines) == 2
    events = map(json.loads, ctl("replay", "a", "--json").lines)
    assert [len(event["operations"]) for event in events] == [2, 2]
    assert ctl("replay", "a", "--verify").code == 0


def test_inspect_shows_an_effect_as_replay_does(ctl, client):
    client.effect("a", "run-1", "charge", lambda: 17)
    recent = ["Recent activity:", *(f"  {line}" for line in ctl("replay", "a").lines)]
    assert ctl("inspect", "a").lines[-3:] == recent


def test_an_effects_line_tells_a_failure_from_an_unknown_outcome(ctl, client):
    for name, failures in [("declared", (ZeroDivisionError,)), ("other", ())]:
        with suppress(EffectFailedError, ZeroDivisionError):
            client.effect("a", "r", name, lambda: 1 / 0, failures=failures)
    client.effect("a", "r", "erased", lambda: "secret")
    client.erase("a", key="effects/r/erased")
    _, failed, _, unknown, _, erased, _ = ctl("replay", "a").lines
    assert 'declared  failed  "ZeroDivisionError' in failed
    assert 'other  outcome unknown  "ZeroDivisionError' in unknown
    assert "erased  done  (erased)" in erased


def test_a_withdrawn_start_says_so(ctl, client):
    with client.begin_transaction(run_id="r", extra={"effect.state": "withdrawn"}) as tx:
        tx.delete("a", "effects/r/charge")
    assert ctl("replay", "a").lines[0].endswith("EFFECT  charge  withdrawn  run=r")


def test_only_the_routine_changes_of_an_effects_lease_are_left_out():
    def is_hidden(name, action=""):
        change = LeaseChange(name, "", 0)
        return is_routine_lease(Operation("", None, 1, system_change=change, action=action))

    assert is_hidden("effects/r/charge")
    assert not is_hidden("effects/r/charge", "expire")
    assert not any(map(is_hidden, ["", "printer", "effects/printer", "a/b/c"]))


@pytest.mark.parametrize("command", ["replay", "tail"])
def test_prefix_selects_keys(ctl, client, history, command):
    client.effect("a", "r", "charge", lambda: 17)
    assert keys(ctl(command, "a", "--prefix", "k1")) == ["k10", "k11"]
    assert len(ctl(command, "a", "--prefix", "effects/").lines) == 2


def test_prefix_cannot_be_verified(ctl, history):
    assert ctl("replay", "a", "--prefix", "k1", "--verify").code == 2
