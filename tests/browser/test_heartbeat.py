"""Each tab is current, or says within ten seconds that it is not."""

import re
import signal
from urllib.parse import urljoin, urlsplit

import pytest
from playwright.sync_api import expect
from statehouse.testing import Server

from statehouse import Statehouse
from tests.helpers.console import running_console
from tests.helpers.gateway import running_gateway
from tests.helpers.secure_cluster import SecureCluster

pytest_plugins = "tests.browser.browsing"
PROMISED_MS = 10_000
HOLD_LOCK_JS = """() => {
  navigator.locks.request("live default", () => new Promise(() => {})).catch(() => null);
}"""
UNHEALTHY = re.compile("unhealthy")


@pytest.fixture(scope="module")
def node():
    with Server() as server, Statehouse(server.url) as client:
        client.put("a", "k", "first")
        yield server.url, client


@pytest.fixture
def context(chromium):
    """A browser whose requests may be refused, as long as no script fails."""
    context, errors = chromium.new_context(ignore_https_errors=True), []
    context.on("weberror", lambda report: errors.append(str(report.error)))
    yield context
    context.close()
    assert errors == []


def open_tab(context, address, path="/agent?id=a"):
    page = context.new_page()
    page.goto(address)
    page.goto(urljoin(address, path))
    return page


def expect_live(client, *pages):
    value = f"after commit {client.head().commit_ts}"
    client.put("a", "k", value)
    for page in pages:
        expect(page.locator(".state")).to_contain_text(value)
        expect(page.locator(".health")).not_to_have_class(UNHEALTHY)
        expect(page.locator(".paused")).to_be_empty()


def expect_stale(*pages):
    for page in pages:
        expect(page.locator(".health")).to_have_class(UNHEALTHY, timeout=PROMISED_MS)
        expect(page.locator(".paused")).to_contain_text("not live", timeout=PROMISED_MS)


def test_a_tab_that_hears_nothing_says_so_and_then_opens_its_own_stream(node, context):
    url, client = node
    with running_console(url) as address:
        holder = open_tab(context, address, "/static/icon.svg")
        holder.evaluate(HOLD_LOCK_JS)
        context.clock.install()
        page = open_tab(context, address)
        page.route("**/events?*", lambda route: route.abort())
        page.clock.fast_forward(PROMISED_MS)
        expect_stale(page)
        page.unroute("**/events?*")
        page.clock.fast_forward(PROMISED_MS)
        expect_live(client, page)


@pytest.mark.slow
def test_tabs_are_live_again_after_a_restart_of_the_console(node, context):
    url, client = node
    with running_console(url) as address:
        old = [open_tab(context, address), open_tab(context, address)]
        expect_live(client, *old)
    expect_stale(*old)
    with running_console(url, "--listen", urlsplit(address).netloc) as address:
        expect(old[0].locator(".health")).to_contain_text("Disconnected")
        expect_live(client, open_tab(context, address), *old)


@pytest.mark.slow
def test_tabs_stay_live_if_the_one_with_the_stream_is_frozen_or_closed(node, context):
    url, client = node
    with running_console(url) as address:
        first = open_tab(context, address)
        expect_live(client, first)
        second, third = open_tab(context, address), open_tab(context, address)
        debugger = context.new_cdp_session(first)
        debugger.send("Debugger.enable")
        debugger.send("Debugger.pause")
        expect_live(client, second, third)
        debugger.send("Debugger.disable")
        expect_live(client, first, second, third)
        second.close()
        third.close()
        expect_live(client, first)


@pytest.mark.slow
def test_tabs_follow_a_logout_a_revocation_and_an_outage(tmp_path, context):
    def log_in(token, path="/agent?id=a"):
        page = open_tab(context, address, path)
        page.fill("[name=token]", token)
        with page.expect_navigation():
            page.keyboard.press("Enter")
        return page

    with SecureCluster(tmp_path, nodes=1, clients="both") as cluster, cluster.client() as admin:
        admin.auth.set_user("admin", ["admin"])
        admin.put("a", "k", "first")
        token, other = (cluster.create_user(name, roles=["reader"]) for name in ("ada", "bob"))
        certs, (node,) = cluster.directory / "certs", cluster.nodes
        options = "--tls-cert", f"{certs}/n1/node.crt", "--tls-key", f"{certs}/n1/node.key"
        ca = str(certs / "ca.crt")
        with running_gateway(node.client_address, "--console", *options, STATEHOUSE_CA=ca) as gate:
            address = gate.console_url
            first, second = log_in(token), open_tab(context, address)
            expect_live(admin, first, second)
            with second.expect_navigation():
                second.get_by_role("button", name="Log out").click()
            expect_stale(first)
            second = log_in(token)
            expect_live(admin, second, first)

            admin.auth.revoke_token(token.split("_")[1])
            expect_stale(first, second)

            page = log_in(other, "/cluster")
            expect(first.locator(".logout")).to_contain_text("bob")
            expect(page.locator(".card")).to_be_visible()
            node.signal(signal.SIGKILL)
            expect(page.get_by_text("serving")).to_be_hidden(timeout=PROMISED_MS)
            expect(page.locator(".health")).to_have_class(UNHEALTHY)
