"""An operator's slip destroys nothing. tests/unit/test_command_lines.py covers every option."""

import io
import json
import sys
from datetime import timedelta

import pytest
from statehouse.cli.main import run
from statehouse.errors import InvalidRequestError, PermissionDeniedError
from statehouse.models.retention import RetentionRule

CUSTOMERS = ["customer/1", "customer/2"]
YEAR = RetentionRule(max_age=365 * 86_400)


@pytest.fixture
def crm(client):
    for key in CUSTOMERS:
        client.put("crm", key, "a name")
    yield lambda: [key for key in CUSTOMERS if client.get("crm", key) is not None]
    for rule in client.retention.list():
        client.retention.delete(agents=rule.agents, keys=rule.keys)


@pytest.fixture
def on_terminal(capture, monkeypatch):
    """Run a command line on a terminal, at which a person types the answer."""

    def on_terminal(line, answer=""):
        def type_and_run():
            terminal = io.StringIO(answer and f"{answer}\n")
            terminal.isatty = lambda: True
            monkeypatch.setattr(sys, "stdin", terminal)
            return run(line.split())

        return capture(type_and_run)

    return on_terminal


def test_dry_run_is_a_reason_only_on_purpose(ctl, crm):
    refused = ctl("erase", "crm", "--all", "--reason", "--dry-run")
    assert (refused.code, crm()) == (2, CUSTOMERS)
    assert "'--reason=--dry-run'" in refused.err
    erased = ctl("erase", "crm", "--all", "--reason=--dry-run", "-o", "json")
    assert (json.loads(erased.out)["reason"], crm()) == ("--dry-run", [])


def test_other_values_may_begin_with_a_dash(ctl, client):
    assert ctl("put", "a", "k", "--string", "--reason", "- see ticket", "--", "--reason").code == 0
    assert client.get("a", "k") == "--reason"
    assert ctl("increment", "a", "n", "-5", "--reason", "-5").code == 0


@pytest.mark.parametrize("text", ["-old value was wrong", "-hotfix", "-oQx9_random-id"])
def test_a_value_may_begin_like_a_short_option(ctl, client, text):
    assert ctl("put", "a", "k", "1", "--reason", text).code == 0
    assert [event.metadata.reason for event in client.replay("a")] == [text]


def test_dry_run_is_no_reason_for_a_command_without_a_dry_run(ctl, client, crm):
    client.retention.set(agents="loan")
    assert ctl("retention", "delete", "--agents", "loan", "--reason", "--dry-run").code == 2
    assert ctl("remove-agent", "crm", "--reason", "--dry-run").code == 2
    assert (client.retention.list(), crm()) == ([RetentionRule("loan")], CUSTOMERS)


def test_a_double_dash_as_a_value_does_not_end_the_check(ctl, crm):
    result = ctl("erase", "crm", "--prefix", "--", "--reason", "--dry-run")
    assert "--reason needs a value" in result.err


@pytest.mark.parametrize("name", ["everything", "forks", "remove"])
def test_the_text_false_does_not_widen_a_programs_erasure(client, crm, name):
    with pytest.raises(InvalidRequestError, match=f"{name} is 'false'"):
        client.erase("crm", **{"everything": True, name: "false"})
    assert crm() == CUSTOMERS


def test_empty_credentials_do_not_choose_another_cluster(ctl, server, monkeypatch):
    monkeypatch.delenv("STATEHOUSE_URL")
    refused = ctl("--credentials", "", "agents")
    assert (refused.code, "--credentials is empty" in refused.err) == (2, True)
    assert ctl("--credentials", "", "agents", "--url", server.url).code == 0


def test_the_rule_for_everything_is_replaced_and_deleted_without_a_prefix(ctl, client, crm):
    assert len(ctl("retention", "set", "--max-age", "365d").lines) == 1
    assert ctl("retention", "set", "--agents", "", "--max-age", "1d").code == 2
    assert ctl("retention", "delete", "--keys", "").code == 2
    assert client.retention.list() == [YEAR]

    old_rule = "the rule for all agents and all keys that keeps all of the last 8760 h"
    change = ("retention", "set", "--versions", "9")
    assert ctl(*change, "--dry-run").lines[0] == f"would replace {old_rule}"
    assert ctl(*change).lines[1] == f"replaced {old_rule}"
    assert json.loads(ctl(*change, "-o", "json").out)["replaced"]["versions"] == 9
    assert ctl("retention", "delete").code == 0
    assert client.retention.list() == []


@pytest.mark.parametrize("scope", ["--all", "--prefix customer/"])
def test_erasing_many_keys_asks_on_a_terminal(on_terminal, client, server, crm, scope):
    line = f"erase crm {scope} --reason r"
    declined = on_terminal(line, "n")
    assert (declined.code, crm()) == (130, CUSTOMERS)
    assert declined.err.startswith(
        f"cluster {server.url}, namespace {client.namespace}\n"
        "would erase 2 version(s) of 2 key(s) of agent crm\n  customer/1\n  customer/2\n"
    )
    assert (on_terminal(line, "y").code, crm()) == (0, [])


@pytest.mark.parametrize(
    "line",
    [
        "erase crm --key customer/1 --reason r",
        "erase crm --all --dry-run",
        "erase crm --all --reason r --yes",
        "retention set --max-age 30d --dry-run",
        "retention set --max-age 30d --yes",
        "retention set --agents crm --all",
        "retention delete --yes",
    ],
)
def test_these_commands_do_not_ask(on_terminal, client, crm, line):
    client.retention.set(max_age=timedelta(days=365))
    result = on_terminal(line)
    assert (result.code, "[y/N]" in result.err) == (0, False)


def test_a_rule_that_trims_asks_on_a_terminal(on_terminal, client, server, crm):
    client.retention.set(max_age=timedelta(days=365))
    declined = on_terminal("retention set --max-age 1d", "n")
    assert (declined.code, client.retention.list()) == (130, [YEAR])
    assert (
        f"cluster {server.url}, namespace {client.namespace}\n"
        "would set the rule for all agents and all keys that keeps all of the last 24 h\n"
        "would replace the rule for all agents and all keys that keeps all of the last 8760 h\n"
        "0 versions and 0 whole commits would be trimmed"
    ) in declined.err
    assert on_terminal("retention set --max-age 1d", "y").code == 0
    assert client.retention.list() == [RetentionRule(max_age=86_400)]


def test_deleting_a_rule_asks_on_a_terminal(on_terminal, client, crm):
    client.retention.set(agents="loan")
    declined = on_terminal("retention delete --agents loan", "n")
    assert (declined.code, client.retention.list()) == (130, [RetentionRule("loan")])
    assert "the rule for agents loan* and all keys that keeps everything" in declined.err
    assert "no retention rule" in on_terminal("retention delete --agents lone").err
    assert on_terminal("retention delete --agents loan", "y").code == 0
    assert client.retention.list() == []


def test_a_user_who_may_not_read_is_asked_without_a_preview(on_terminal, client, crm, monkeypatch):
    async def deny(*_):
        raise PermissionDeniedError("needs read")

    with monkeypatch.context() as patch:
        for call in ("retention.rules", "retention.preview_rule", "erasure._preview"):
            patch.setattr(f"statehouse._client.calls.{call}", deny)
        rule = on_terminal("retention set --max-age 365d", "y")
        erasure = on_terminal("erase crm --all --reason r", "y")
    for result in (rule, erasure):
        assert (result.code, "you may not read" in result.err) == (0, True)
    assert (client.retention.list(), crm()) == ([YEAR], [])
