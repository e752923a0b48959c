"""Browsing and repairing the support bot's memories, in the console and the CLI."""

import json
import re
from urllib.parse import urlencode

import pytest
from langgraph.store.base import PutOp
from statehouse.cli.main import run
from statehouse.integrations.langgraph import StatehouseStore
from statehouse.memories.store_layout import item_address

from tests.fixtures import clients, consoles
from tests.frameworks.support import support_bot as bot
from tests.helpers.console import fields_in, get, link_in, submit, text_of
from tests.helpers.embeddings import DIMS, bag_of_words

INDEX = {"embed": bag_of_words, "dims": DIMS, "fields": ["text"]}


client = clients.in_default_namespace
browser = consoles.browser


@pytest.fixture
def store(client):
    return StatehouseStore(client, index=INDEX)


@pytest.fixture
def ctl(statehouse_server, capsys):
    def output(*arguments, code=0):
        assert run(["--url", statehouse_server.url, *arguments]) == code
        return "".join(capsys.readouterr())

    return output


def test_restoring_from_the_wrong_answer_fixes_the_bot_and_lists_its_victims(
    statehouse_server, browser
):
    threads = bot.generate(statehouse_server.url, 20)
    form = link_in(get(browser, f"/agent?id={threads.wrong[1]}"), "Restore the previous version")
    preview = get(browser, form)
    assert f"{bot.GIFT_ADDRESS} → Home address: {bot.HOME_ADDRESS}" in text_of(preview).replace(
        '"', ""
    )
    assert submit(browser, form, **fields_in(preview) | {"reason": " "}).status == 409

    impact = get(browser, submit(browser, form, **fields_in(preview)).headers["location"])
    assert [thread for thread in threads.all if f"id={thread}" in impact] == [
        threads.gift,
        *threads.wrong,
    ]
    assert bot.HOME_ADDRESS in bot.ask(statehouse_server.url)
    assert "has changed since you opened" in submit(browser, form, **fields_in(preview)).text


def test_an_edit_is_saved_only_as_previewed_and_is_then_found(browser, client, store):
    store.put(("edited",), "drink", {"text": "green tea"})
    store.put(("edited",), "pet", {"text": "none"})
    created_at = store.get(("edited",), "pet").created_at
    assert len(store.search(("edited",), query="puppy")) == 2
    form = link_in(get(browser, "/key?id=store/edited&key=:pet"), "Edit…")

    for invalid in ("{", '"a string"'):
        assert submit(browser, form, value=invalid).status == 409
    preview = submit(browser, form, value='{"text": "a cat"}').text
    preview = submit(browser, form, **fields_in(preview), value='{"text": "a hound"}').text
    assert "a hound" in text_of(preview).partition("What changes")[2]
    assert store.get(("edited",), "pet").value == {"text": "none"}
    assert submit(browser, form, **fields_in(preview), value='{"text": "a hound"}').status == 303

    best = store.search(("edited",), query="puppy")[0]
    assert (best.value, best.created_at) == ({"text": "a hound"}, created_at)
    assert best.score > 0.5
    assert StatehouseStore(client).search(("edited",), query="hound")[0].score
    store.backfill_embeddings(("edited",))
    assert client.get_state("store/edited", ":pet").embedding


def test_restore_skips_repeated_values_and_keeps_the_vectors(ctl, client, store):
    for text in ("dog", "none", "none"):
        store.put(("cli", "ada"), "pet", {"text": text})
    name, address = "cli/ada/pet", item_address(("cli", "ada"), "pet")

    assert '"none" -> "dog"' in ctl("memory", "restore", name, "--dry-run")
    assert "--reason is required" in ctl("memory", "restore", name, code=2)
    assert "not 2" in ctl("memory", "restore", name, "--if-version=2", "--reason=r", code=1)
    assert f"impact {name} --version 3" in ctl("memory", "restore", name, "--reason=r")
    assert client.get_state(*address).embedding == client.get_state(*address, version=1).embedding

    ctl("memory", "delete", name, "--reason=r")
    assert store.get(("cli", "ada"), "pet") is None
    ctl("memory", "restore", name, "--reason=r")
    assert store.search(("cli",), query="puppy")[0].value == {"text": "dog"}
    for command in ("get", "history", "explain", "impact"):
        assert ctl(command, name) == ctl(command, *address)

    ctl("memory", "erase", name, "--reason=r")
    assert "was erased" in ctl("memory", "restore", name, "--reason=r", code=1)


def test_an_edit_keeps_the_items_options(ctl, client, store):
    store.put(("options",), "unindexed", {"text": "tea"}, index=False)
    store.put(("options",), "expiring", {"text": "tea"}, ttl=60)
    for key in ("unindexed", "expiring"):
        ctl("memory", "edit", f"options/{key}", '{"text": "dog"}', "--reason=r")
    assert [hit.key for hit in store.search(("options",), query="puppy")] == ["expiring"]
    assert client.touch("store/options", ":expiring", ":unindexed") == [":expiring"]


def test_every_listed_name_is_one_memory(ctl, browser, store):
    items = [
        (("odd", "a/b"), "c"),
        (("odd", "a"), "b/c"),
        (("odd", "a", "b"), "c"),
        (("odd", "a%2Fb"), "c"),
        (("odd", "a"), ":c"),
        (("odd", "a"), "c"),
        (("odd", "a"), ""),
        (("odd", "<script>\u202e\n"), "ключ"),
        (("odd", "a"), "long" * 400),
        (("odd/a",), "c"),
        (("odd" * 400,), "c"),
    ]
    for namespace, key in items:
        store.put(namespace, key, {"text": "old"})

    def names_in(path, *options):
        assert "<script>" not in get(browser, "/memories?" + urlencode({"in": path}))
        page = json.loads(ctl("memory", "list", path, "-o", "json", *options))
        below = [name for child in page["namespaces"] for name in names_in(child)]
        return [item["name"] for item in page["memories"]] + below

    for name in names_in("", "--prefix=odd"):
        ctl("memory", "edit", name, '{"text": "new"}', "--if-version=1", "--reason=r")
        assert '"new"' in ctl("memory", "get", name)
    found = [
        item for first in {ns[:1] for ns, _ in items} for item in store.search(first, limit=20)
    ]
    assert sorted((item.namespace, item.key) for item in found) == sorted(items)
    assert {item.value["text"] for item in found} == {"new"}


def test_thousands_of_namespaces_are_paginated(browser, client):
    users = [f"u{number}" for number in range(2000)]
    puts = [PutOp(("many", user), key, {}) for user in users for key in "ab"]
    StatehouseStore(client).batch(puts)
    listed, page = [], link_in(get(browser, "/memories?prefix=man"), "in=many")
    while page:
        html = get(browser, page)
        listed += re.findall(r'in=many%2F(\w+)"', html)
        page = link_in(html, "Next page")
    assert listed == sorted(users)
    assert re.findall(r'%2F(\w+)"', get(browser, "/memories?in=many&prefix=u1999")) == ["u1999"]
