"""Runs `statehousectl console` in a subprocess."""

import html
import os
import re
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple
from urllib.parse import urlencode, urlsplit

from statehouse.testing import LocalCluster

from tests.helpers import forking
from tests.helpers.waiting import TIMEOUT_S, eventually

_WITH_LIMITS = """
from unittest.mock import patch
from statehouse.cli.__main__ import main
for name, value in {limits!r}.items():
    patch(f"statehouse.console.{{name}}", value).start()
main()
"""


@contextmanager
def running_console(
    endpoints: str, *options: str, credentials: str = "", limits: dict[str, int] | None = None
) -> Iterator[str]:
    """Yields the address that the console printed, with its token.

    `limits` replaces constants, such as `pages.threads.THREADS_PER_PAGE`.
    """
    # With limits it is not forked: they must be replaced before other modules import them by name.
    program = ["-c", _WITH_LIMITS.format(limits=limits)] if limits else ["-m", "statehouse.cli"]
    command = [sys.executable, *program, "--url", endpoints]
    command += ["--credentials", credentials] if credentials else []
    command += ["console", "--listen", "127.0.0.1:0", "--actor", "grace", *options]
    environment = os.environ | forking.embedded_variables()
    with forking.start(command, env=environment, stdout=subprocess.PIPE, text=True) as console:
        try:
            yield console.stdout.readline().strip()
        finally:
            console.terminate()


def leader_url(cluster) -> str:
    """Return a URL at which the console's stale reads see every acknowledged write."""
    if not isinstance(cluster, LocalCluster):
        return cluster.endpoints
    return cluster.node(eventually(cluster.leader, description="a leader")).client_address


class Response(NamedTuple):
    status: int
    headers: dict[str, str]
    text: str


class Browser:
    """An HTTP client that logs in through the printed URL and does not follow redirects."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.base = "http://" + urlsplit(address).netloc
        self.cookie = ""
        self.cookie = self.get(address.removeprefix(self.base)).headers["set-cookie"].split(";")[0]

    def get(self, path: str, data: bytes | None = None, **headers: str) -> Response:
        request_headers = {name.replace("_", "-"): text for name, text in headers.items()}
        request = urllib.request.Request(
            self.base + path, data, {"cookie": self.cookie} | request_headers
        )
        opener = urllib.request.build_opener(_NoRedirect)
        try:
            response = opener.open(request, timeout=TIMEOUT_S)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            text = response.read().decode(errors="backslashreplace")
            response_headers = {name.lower(): text for name, text in response.headers.items()}
            if response.headers.get_content_type() == "text/html":
                text = unwrapped(text)
            return Response(response.status, response_headers, text)

    def wait_for_text(self, text: str, path: str) -> str:
        """Poll the page until it contains the text, because the serving node may lag."""
        return eventually(lambda: text in (page := self.get(path).text) and page)


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *_):
        return None


def unwrapped(page: str) -> str:
    """Join a page's lines, so that no assertion depends on where a template wraps them.

    Attribute values, and elements whose line breaks a browser shows, are left alone.
    """
    verbatim = r'(?:<pre|<textarea|class="prose")[^<]*|="[^"]*"'
    return re.sub(rf"({verbatim})|\s{{2,}}|\n", lambda match: match[1] or " ", page)


def get(browser, path):
    response = browser.get(path)
    assert response.status == 200, response.text
    return response.text


def text_of(page):
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", page)).split())


def link_in(page, label):
    """Return the address of the first link whose tag or text contains the label, or None."""
    links = re.findall(r"<a .*?</a>", page, re.DOTALL)
    match = re.search(r'href="([^"]*)"', next((link for link in links if label in link), ""))
    return html.unescape(match[1]) if match else None


def submit(browser, path, **fields):
    form = urlencode({"reason": "to see", **fields}).encode()
    return browser.get(path, form, origin=browser.base)


def fields_in(page):
    """Return the hidden fields of a page's forms."""
    fields = re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', page)
    return {name: html.unescape(value) for name, value in fields}
