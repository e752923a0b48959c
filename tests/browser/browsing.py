"""Browser fixtures. A script error, a logged error or a cross-origin request fails a test."""

import os
import shutil
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect, sync_playwright

from tests.fixtures import clients
from tests.helpers.console import leader_url, running_console
from tests.helpers.waiting import TIMEOUT_S

CHROMIUM = os.environ.get("CHROMIUM") or shutil.which("chromium") or "chromium"
WINDOW = {"width": 1280, "height": 800}
TIMEOUT_MS = TIMEOUT_S * 1000

expect.set_options(timeout=TIMEOUT_MS)


@pytest.fixture(scope="session")
def chromium():
    """The browser. As root, Chromium runs only without its sandbox."""
    arguments = ["--no-sandbox"] if os.geteuid() == 0 else []
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=arguments)
        yield browser
        browser.close()


@pytest.fixture(scope="session")
def console(cluster):
    """The URL, including the token, of a console for the shared cluster."""
    with running_console(leader_url(cluster)) as address:
        yield address


client = clients.of_cluster


@pytest.fixture
def open_console(chromium, console):
    """A function that opens a page of the console in a new context, or in a given one."""
    errors, contexts = [], []

    def record_error(message):
        # A rejected form is shown again with this status.
        if message.type == "error" and "status of 409" not in message.text:
            errors.append(message.text)

    def open_page(path="/", *, address=console, context=None, **options):
        base = "http://" + urlsplit(address).netloc
        if context is None:
            context = chromium.new_context(base_url=base, viewport=WINDOW, **options)
            context.set_default_timeout(TIMEOUT_MS)
            # On the context, to include the pages that a test opens by itself.
            context.on("console", record_error)
            context.on("weberror", lambda report: errors.append(str(report.error)))
            contexts.append(context)
            login_page = context.new_page()
            login_page.goto(address)
            login_page.close()
        page = context.new_page()
        page.on(
            "request", lambda request: request.url.startswith(base) or errors.append(request.url)
        )
        page.goto(path)
        return page

    yield open_page
    for context in contexts:
        context.close()
    assert errors == []
