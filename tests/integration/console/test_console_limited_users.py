"""A user with few grants starts where there is something to read, and reaches all of it."""

import re
import sys
from contextlib import contextmanager

import pytest
from statehouse.models import Grant

from statehouse import InvalidRequestError, PermissionDeniedError
from tests.helpers import forking
from tests.helpers.console import Browser, get, link_in, running_console, text_of
from tests.helpers.secure_cluster import SecureCluster

TICKETS = [f"ticket-{number:03}" for number in range(150)]
CHATS = [f"chat-{number:03}" for number in range(120)]


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    with SecureCluster(tmp_path_factory.mktemp("limited"), nodes=1, clients="both") as cluster:
        with cluster.client() as admin:
            admin.auth.set_user("admin", ["admin"])
            admin.put("payroll", "k", 1)
            support = admin.with_options(namespace="support")
            for name in ("ticket", "tickets-secret", *TICKETS):
                support.put(name, "status", "open", run_id="import")
            # More agents in one commit than fit on a page.
            with support.begin_transaction() as tx:
                for name in CHATS:
                    tx.write(name, "status", "open")
            support.put(TICKETS[0], "status", "closed")
        yield cluster


@contextmanager
def console_of(secure, user, *patterns):
    secure.create_user(user, *(Grant.on(pattern, "read") for pattern in patterns))
    credentials = str(secure.directory / f"certs/{user}.toml")
    with running_console(secure.nodes[0].client_address, credentials=credentials) as address:
        yield Browser(address)


def listed_agents(browser):
    names, address = [], browser.get("/").headers["location"]
    while address:
        page = get(browser, address)
        names += re.findall(r'<tr data-agent="([^"]*)"', page)
        address = link_in(page, "Older")
    return names


def test_a_page_keeps_its_limit_inside_a_large_commit(secure):
    with secure.client(namespace="support") as admin:
        pages = [admin.activity.recent_agents(limit=40)]
        while pages[-1].next:
            pages.append(admin.activity.recent_agents(limit=40, before=pages[-1].next))
        names = [agent.agent_id for page in pages for agent in page.agents]
        assert [len(page.agents) for page in pages[:-1]] == [40] * 6
        assert sorted(names) == admin.list_agents()
        with pytest.raises(InvalidRequestError, match="next"):
            admin.activity.recent_agents(before="yesterday")
    with console_of(secure, "paula", "support/*") as browser:
        assert get(browser, "/agents?ns=support").count("<tr data-agent") == 40
        assert listed_agents(browser) == names
        address, runs = "/runs?ns=support", []
        while address:
            page = get(browser, address)
            runs += re.findall(r'href="/run\?run=(\w+)[^"]*">import', page)
            address = link_in(page, "Older")
        assert runs == ["import"]


def test_a_commit_says_that_some_of_its_reads_are_hidden(secure):
    with secure.client(namespace="audit") as admin:
        admin.put("secret", "k", 1)
        with admin.begin_transaction() as tx:
            tx.write("public", "sum", [tx.get("secret", "k"), tx.list_keys("secret")])
    with console_of(secure, "auditor", "audit/public") as browser:
        # The key, the listing, and the key that it listed.
        assert "3 reads are hidden" in text_of(get(browser, "/agent?ns=audit&id=public"))
        assert "id=hidden" not in get(browser, "/key?ns=audit&id=public&key=sum")
        assert browser.get("/find?q=public").headers["location"] == "/find?q=public&ns=audit"


def test_only_lists_move_to_the_readable_namespace(secure):
    with console_of(secure, "cleo", "support/*") as browser:
        for path in ("/", "/threads", "/inbox", "/memories", "/runs", "/agents"):
            assert browser.get(path).headers["location"] == f"{path}?ns=support"
        assert browser.get("/agents?prefix=t").headers["location"] == "/agents?prefix=t&ns=support"
        # A link to an agent must not open its namesake.
        refusal = browser.get("/agent?id=ticket")
        assert (refusal.status, link_in(refusal.text, ">support<")) == (403, "/?ns=support")


def test_a_namespace_that_the_user_may_not_read_is_not_called_empty(secure):
    with console_of(secure, "newcomer", "fresh/mine-*") as browser:
        for path in ("/", "/threads", "/inbox", "/memories", "/runs", "/agents", "/removed"):
            assert browser.get(path).status == browser.get(f"{path}?ns=support").status == 403
            assert browser.get(f"{path}?ns=fresh").status == 200
    command = [sys.executable, "-m", "statehouse.cli", "--url", secure.nodes[0].client_address]
    command += ["--credentials", str(secure.directory / "certs/newcomer.toml")]
    for arguments in (["agents"], ["threads", "--inbox"]):
        refused = forking.run([*command, *arguments], capture_output=True)
        assert (refused.stdout, b"may not read" in refused.stderr) == (b"", True)
    assert b"No thread" in forking.check_output([*command, "--namespace", "fresh", "threads"])


def test_a_user_who_may_read_an_empty_namespace_stays_in_it(secure):
    credentials = str(secure.directory / "certs/admin.toml")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("STATEHOUSE_NAMESPACE", "unused")
        with running_console(secure.nodes[0].client_address, credentials=credentials) as address:
            page = get(Browser(address), "/")
    assert "Nothing has been written yet" in page
    assert link_in(page, ">support<") == "/?ns=support"


@pytest.mark.parametrize(
    ("user", "patterns", "expected"),
    [
        ("one-prefix", ["ticket-*"], TICKETS),
        ("several", ["ticket-*", "chat-*", "ticket"], [*TICKETS, *CHATS, "ticket"]),
        ("few", ["ticket-00*", "ticket-149"], [*TICKETS[:10], TICKETS[-1]]),
    ],
)
def test_every_readable_agent_is_listed_once_and_newest_first(secure, user, patterns, expected):
    with console_of(secure, user, *(f"support/{pattern}" for pattern in patterns)) as browser:
        names = listed_agents(browser)
    assert sorted(names) == sorted(expected)
    tickets = [name for name in names if name in TICKETS]
    assert tickets == [TICKETS[0], *sorted(tickets[1:], reverse=True)]


def test_the_node_lists_only_readable_agents_and_refuses_an_unreadable_namespace(secure):
    secure.create_user("lister", Grant.on("support/ticket", "read"), Grant.on("default/*", "write"))
    with secure.client("lister") as client:
        recent = client.with_options(namespace="support").activity.recent_agents()
        assert [agent.agent_id for agent in recent.agents] == ["ticket"]
        with pytest.raises(PermissionDeniedError, match=r"read default/\*"):
            client.activity.recent_agents()


def test_a_run_says_if_some_of_the_users_agents_were_not_searched(secure):
    for user, pattern, is_partial in (("many", "ticket-*", True), ("ten", "ticket-00*", False)):
        with console_of(secure, user, f"support/{pattern}") as browser:
            page = get(browser, "/run?run=import&ns=support")
        assert ("are missing here" in page, TICKETS[0] in page) == (is_partial, True)
