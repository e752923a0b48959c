"""Listing and resolving the effects whose outcome is unknown, across agents."""

import json

import pytest
from statehouse.errors import EffectFailedError

from statehouse import InvalidRequestError


def times_out():
    raise TimeoutError("no response")


def interrupt(client, agent_id, run_id="flow"):
    with pytest.raises(TimeoutError):
        client.effect(agent_id, run_id, "pay", times_out, arguments=5, on_unknown="retry")


def listed(ctl, *arguments):
    return json.loads(ctl("effects", "list", *arguments, "-o", "json").out)


def test_a_prefix_lists_what_its_agents_list(ctl, client):
    agents = [f"claim/{name}" for name in ("open", "paid", "removed", "rolled back", "running")]
    start = client.put("claim/rolled back", "status", "new")
    for agent_id in [*agents, "other"]:
        interrupt(client, agent_id)
    interrupt(client, "claim/open", "second")
    client.effect("claim/paid", "flow", "pay", lambda: 17, arguments=5, on_unknown="retry")
    client.remove_agent("claim/removed")
    client.rollback("claim/rolled back", start)

    def check():
        unknown = client.effects.list_unknown(prefix="claim/")
        assert unknown == [each for agent in agents for each in client.effects.list_unknown(agent)]
        return [effect.agent_id for effect in unknown]

    owners = client.effect("claim/running", "flow", "pay", check, arguments=5, on_unknown="retry")
    assert owners == ["claim/open", "claim/open", "claim/removed", "claim/rolled back"]
    assert [row["agent_id"] for row in listed(ctl, "--prefix", "claim/")] == owners
    assert [row["agent_id"] for row in listed(ctl)] == [*owners, "other"]
    assert [row["run_id"] for row in listed(ctl, "--run", "second")] == ["second"]
    assert "TimeoutError: no response" in ctl("effects", "list", "other").lines[1]


def test_an_id_that_is_only_a_prefix_is_refused(ctl, client):
    for agent_id in "claim/1", "claim/2", "claim/10", "claim/20", "claim/30", "claim/2/a", "claims":
        client.put(agent_id, "status", "new")
    client.remove_agent("claim/2")
    for prefix in "claim/", "claim":
        with pytest.raises(InvalidRequestError, match="prefix='claim/'"):
            client.effects.list_unknown(prefix)
    with pytest.raises(InvalidRequestError, match="not both"):
        client.effects.list_unknown("claim/1", prefix="claim/")
    for agent_id in "claim/1", "claim/2", "claim/3", "cla":
        assert client.effects.list_unknown(agent_id) == []
    assert ctl("effects", "list", "claim/1").out == "No effect has an unknown outcome.\n"
    assert "--prefix" in ctl("effects", "list", "claim/").err
    assert ctl("effects", "list", "typo").code == 1


def test_resolve_records_the_outcome_of_the_listed_attempt(ctl, client):
    def resolve(row, *options):
        return ctl("effects", "resolve", row["agent_id"], str(row["commit_ts"]), *options)

    interrupt(client, "claim/1")
    interrupt(client, "claim/2")
    outdated, _ = listed(ctl)
    interrupt(client, "claim/1")
    first, second = listed(ctl)
    assert "nothing was written" in resolve(outdated, "--result", "1").err
    for options in [], ["--result", "1", "--error", "no"], ["--result", "r-17"], ["--error", ""]:
        assert resolve(first, *options).code == 2
    assert listed(ctl) == [first, second]

    done = resolve(first, "--result", '{"receipt": 17}', "--reason", "on the statement")
    assert done.out == "recorded effect 'pay' of run 'flow' as done\n"
    assert client.effect("claim/1", "flow", "pay", times_out, arguments=5) == {"receipt": 17}
    assert list(client.replay("claim/1"))[-1].metadata.reason == "on the statement"
    assert resolve(second, "--error", "never arrived").code == 0
    with pytest.raises(EffectFailedError, match="never arrived"):
        client.effect("claim/2", "flow", "pay", times_out, arguments=5)
    assert listed(ctl) == []
