"""The `recent-agents`, `recent-runs` and `activity` commands."""

import json
import math

from statehouse._values.formatting import format_ts


def test_recent_agents_groups_by_delimiter_and_paginates(ctl, client, ts):
    for agent in ("old", "chat/1", "chat/2", "a"):
        client.put(agent, "k", 1, actor="me")
    client.delete("a", "k", actor="me")
    result = ctl("recent-agents", "--limit", 2)
    empty, group = (line.split() for line in result.lines[1:])
    timestamp = format_ts(client.get_state("a", "k").committed_at).split()
    assert empty == ["a", "(empty)", str(ts(5)), *timestamp, "2", "me"]
    assert (group[:2], group[4:]) == (["chat/", str(ts(3))], ["2", "agents", "me"])
    before = json.loads(ctl("recent-agents", "--limit", 2, "-o", "json").out)["next"]
    assert result.err == f"Next page: --before {before}\n"
    assert [line.split()[0] for line in ctl("recent-agents", "--before", before).lines[1:]] == [
        "old"
    ]
    assert len(ctl("recent-agents", "--prefix", "chat/").lines[1:]) == 2


def test_recent_runs_lists_their_agents(ctl, client):
    for agent in "ab":
        client.put(agent, "k", 1, run_id="r")
    result = ctl("recent-runs")
    assert result.lines[1].endswith("a, b")
    assert result.err == ""


def test_activity_draws_a_histogram(ctl, client):
    assert ctl("activity", "a").out == "Agent 'a' has no events in that range.\n"
    for number in range(5):
        client.put("a", "k", number)
    histogram = client.activity.histogram("a", columns=2)
    *bars, total = ctl("activity", "a", "--columns", 2).lines
    assert total == "Total: 5 of 5 events"
    assert bars[0].startswith(format_ts(histogram.start))
    for bar, count in zip(bars, histogram.counts, strict=True):
        assert bar.split()[2] == str(count)
        assert bar.count("█") == math.ceil(40 * count / max(histogram.counts))
