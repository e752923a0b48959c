"""`forget` fails beside a value that only stray characters keep from matching."""

from urllib.parse import urlencode

import pytest
from statehouse.cli.main import run
from statehouse.forgetting import forget, forget_many
from statehouse.integrations.chat import Chat
from statehouse.integrations.langgraph import StatehouseStore

from statehouse import InvalidRequestError, NotFoundError
from tests.fixtures import clients
from tests.frameworks.support.forget_support import CONFIRMED, EMAIL, history_of
from tests.helpers.console import Browser, running_console, text_of

SLIPS = ["{}\r", " {} ", "\ufeff{}", "{}\n", "{}\u00a0", "{}\u200b", "{}\ufe0f", "{}.0", "{}.0\r\n"]


client = clients.in_new_namespace


def say(client, thread, tags=(), **metadata):
    Chat(thread, client, metadata=metadata, tags=tags).append({"role": "user", "content": EMAIL})


def forget_user(client, user_id, **arguments):
    return forget(client, metadata={"user_id": user_id}, reason="request", **arguments)


@pytest.mark.parametrize("slip", [*SLIPS, "10\u00ad42"], ids=ascii)
def test_an_id_with_a_stray_character_fails_with_both_spellings(client, slip):
    say(client, "t", user_id="1042")
    before, given = history_of(client), slip.format("1042")
    with pytest.raises(InvalidRequestError, match="nothing was erased") as raised:
        forget_user(client, given)
    assert f"{given!a} matches nothing, but '1042' does" in str(raised.value)
    assert history_of(client) == before


@pytest.mark.parametrize(
    ("arguments", "found"),
    [
        ({"metadata": {"tenant": "acme\r", "user_id": "7"}}, "acme"),
        ({"metadata": {"tenant": "acme", "user_id": "7.0"}}, "7"),
        ({"metadata": {"account": "12.0"}}, "12"),
        ({"tags": ["vip "]}, "vip"),
        ({"metadata": {"user_id": "only-memories\r"}}, "only-memories"),
        ({"metadata": {"user_id": "7"}, "memories": ["notes/user-7\r"]}, "notes/user-7"),
        ({"metadata": {"user_id": "7"}, "memories": [("\ufeffnotes", "user-7.0")]}, "notes/user-7"),
    ],
    ids=ascii,
)
def test_so_does_a_tenant_a_tag_or_a_folder(client, arguments, found):
    say(client, "t", ["vip"], user_id="7", tenant="acme", account=12)
    for label in ("user-7", "only-memories"):
        StatehouseStore(client).put(("notes", label), "note", {"text": EMAIL})
    before = history_of(client)
    with pytest.raises(InvalidRequestError, match=f"but '{found}' does"):
        forget(client, **arguments, reason="request")
    assert history_of(client) == before


def test_a_folder_alone_is_still_not_found(client):
    StatehouseStore(client).put(("notes", "7"), "note", {"text": EMAIL})
    with pytest.raises(NotFoundError, match="but 'notes/7' does"):
        forget(client, memories=["notes/7.0"], reason="request")


@pytest.mark.parametrize("user_id", ["1.0", "1 "])
def test_an_id_that_exists_is_taken_literally_also_in_a_repeat(client, user_id):
    say(client, "literal", user_id=user_id)
    say(client, "other", user_id="1")
    for _ in range(2):
        assert [item.name for item in forget_user(client, user_id).erased] == ["chat/literal"]
    assert Chat("other", client).messages()


def test_a_customer_without_data_under_either_spelling_is_a_success(client):
    say(client, "t", user_id="1042")
    StatehouseStore(client).put(("memories", "1042"), "note", {"text": EMAIL})
    assert not forget_user(client, "999\r", memories=[("memories", "999\r")]).erased
    forget_user(client, "1042", memories=[("memories", "1042")])
    assert not forget_user(client, "1042\r", memories=[("memories", "1042\r")]).erased


def test_the_error_does_not_quote_a_checked_text(client):
    say(client, "t", user_id=EMAIL)
    with pytest.raises(InvalidRequestError, match="stray characters") as raised:
        forget_user(client, f"{EMAIL}\r", check=[EMAIL])
    assert EMAIL not in str(raised.value)


def test_a_batch_fails_only_that_customer(client):
    for user_id in ("1", "2"):
        say(client, user_id, user_id=user_id)
    customers = [{"metadata": {"user_id": name}, "reason": "request"} for name in ("1\r", "2")]
    failed, report = forget_many(client, customers)
    assert isinstance(failed, InvalidRequestError)
    assert [item.name for item in report.erased] == ["chat/2"]


def test_the_command_and_the_console_show_both_spellings(url, client, capsys):
    say(client, "t", user_id="1042")
    problem = r"user_id '1042\r' matches nothing, but '1042' does"
    command = ["--url", url, "--namespace", client.namespace, "forget", "user_id=1042\r"]
    for options in (CONFIRMED, ["--dry-run"]):
        assert run([*command, *options]) == 1
        assert problem in capsys.readouterr().err
    with running_console(url) as address:
        path = "/forget?" + urlencode({"ns": client.namespace, "where": "user_id=1042\r"})
        assert problem in text_of(Browser(address).get(path).text)
    assert Chat("t", client).messages()
