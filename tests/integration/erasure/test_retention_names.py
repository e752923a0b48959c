"""A retention rule for `ticket-7` does not trim `ticket-70`.

The last hour is always kept, so the node's preview shows what a rule trims.
"""

from dataclasses import replace
from datetime import timedelta

import pytest
from statehouse.cli.main import run
from statehouse.models import RetentionRule

from statehouse import InvalidRequestError, Statehouse, check_events
from tests.helpers.blocking_adapter import BlockingAdapter

SCOPES = [{"agents": "ticket-7"}, {"keys": "status"}]


@pytest.fixture(params=[Statehouse, BlockingAdapter], ids=["threads", "asyncio"])
def client(request, cluster, agent_id):
    with request.param(cluster.endpoints, namespace=agent_id) as connection:
        yield connection
        for rule in connection.retention.list():
            connection.retention.delete(agents=rule.agents, keys=rule.keys)


def write(client, agent, key, versions=4):
    for version in range(versions):
        client.put(agent, key, version)


@pytest.mark.parametrize("scope", SCOPES, ids=str)
def test_a_longer_name_that_appears_later_is_spared(client, scope):
    for end in ("", "/notes", ":notes"):
        write(client, f"ticket-7{end}", f"status{end}")
    client.retention.set(**scope, versions=1)
    write(client, "ticket-70", "status_audit")
    assert client.retention.preview(**scope, versions=1).versions == 9
    assert client.retention.preview(**scope, versions=1, partial_names=True).versions == 12
    # A program that sets its rule at every start keeps starting.
    client.retention.set(**scope, versions=2)
    assert client.retention.list() == [RetentionRule(**scope, versions=2)]


@pytest.mark.parametrize("scope", SCOPES, ids=str)
@pytest.mark.parametrize("end", ["0", "-b", "_audit", "\u00e9"])
def test_a_longer_name_that_exists_needs_a_decision(client, scope, end):
    client.put("ticket-7", "status/1", 1)
    client.put(f"ticket-7{end}", "status:1", 1)
    client.put(f"ticket-7{end}", f"status{end}", 1)
    (name,) = scope.values()
    for call in (client.retention.set, client.retention.preview):
        with pytest.raises(InvalidRequestError, match=f"middle of the name '{name}{end}'"):
            call(**scope, versions=1)
    assert client.retention.list() == []
    for choice in (True, False):
        client.retention.set(**scope, versions=1, partial_names=choice)
        assert client.retention.list() == [RetentionRule(**scope, versions=1, partial_names=choice)]


def test_a_longer_name_keeps_whichever_rule_keeps_more(client):
    client.retention.set(agents="audit", max_age=timedelta(days=7 * 365))
    write(client, "audit-2031", "entry")
    assert client.retention.preview(versions=1).versions == 0
    client.retention.set(agents="audit", versions=2)
    assert client.retention.preview(keys="entry", versions=1).versions == 2
    assert client.retention.preview(keys="entry", versions=3).versions == 1


def test_a_rule_that_keeps_everything_or_names_a_folder_needs_no_decision(client):
    write(client, "chat-17", "note")
    client.retention.set(agents="chat")
    client.retention.set(agents="chat-", versions=1)
    assert client.retention.preview(agents="chat-", versions=1).versions == 3


@pytest.mark.parametrize("field", ["agents", "keys"])
def test_a_whole_name_cannot_end_in_a_letter_that_some_pythons_lack(client, field):
    name = "user-\U00031350"
    for call in (client.retention.set, client.retention.preview):
        for choice in (None, False):
            with pytest.raises(InvalidRequestError, match=r"U\+31350.*End the prefix with '/'"):
                call(**{field: name}, versions=1, partial_names=choice)
    assert client.retention.list() == []
    client.retention.set(**{field: f"{name}/"}, versions=1)
    client.retention.set(**{field: name})
    client.retention.set(**{field: name}, versions=1, partial_names=True)
    # Python 3.11 stored such a rule without being told to, and the program sets it at every start.
    client.retention.set(**{field: name}, versions=2)
    assert RetentionRule(**{field: name}, versions=2, partial_names=True) in client.retention.list()


def test_the_list_shows_which_rules_match_whole_names(client, cluster, capsys):
    def ctl(arguments):
        return run(
            ["--url", cluster.endpoints, *arguments.split(), "--namespace", client.namespace]
        )

    client.put("chat-17", "note", 1)
    assert ctl("retention set --agents chat --versions 1 --dry-run") == 1
    assert ctl("retention set --agents chat --versions 1 --partial-names") == 0
    assert ctl("retention set --agents ticket-7 --keys notes/ --versions 1") == 0
    capsys.readouterr()
    assert ctl("retention list") == 0
    rows = [line.split()[:2] for line in capsys.readouterr().out.splitlines()[1:]]
    assert rows == [["chat*", "*"], ["ticket-7", "notes/*"]]


@pytest.mark.parametrize("partial_names", [False, True])
def test_the_proof_of_a_rule_covers_how_it_matches_names(client, partial_names):
    at = client.retention.set(agents="ticket-7", versions=1, partial_names=partial_names)
    (event,) = client.replay(start_ts=at, end_ts=at, everything=True, with_proof=True)
    assert check_events([event]).ok

    (operation,) = event.operations
    other_rule = replace(operation.system_change, whole_names=partial_names)
    forged = replace(event, operations=(replace(operation, system_change=other_rule),))
    assert not check_events([forged]).ok
