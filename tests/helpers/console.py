"""Runs `statehousectl console` as a process, as people do."""

from __future__ import annotations

import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

from tests.helpers.waiting import eventually

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def running_console(endpoints: str, *, credentials: str = "") -> Iterator[str]:
    """Yields the address that the console printed, with its token."""
    command = [sys.executable, "-m", "statehouse.cli", "--url", endpoints]
    command += ["--credentials", credentials] if credentials else []
    command += ["console", "--listen", "127.0.0.1:0", "--actor", "grace"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as console:
        try:
            yield console.stdout.readline().strip()
        finally:
            console.terminate()


class Answer(NamedTuple):
    status: int
    headers: dict[str, str]
    text: str


class Browser:
    """Asks for pages with the cookie that the printed address gives; follows no redirect."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.base = "http://" + urlsplit(address).netloc
        self.cookie = ""
        self.cookie = self.get(address.removeprefix(self.base)).headers["set-cookie"].split(";")[0]

    def get(self, path: str, data: bytes | None = None, **headers: str) -> Answer:
        named = {name.replace("_", "-"): text for name, text in headers.items()}
        request = urllib.request.Request(self.base + path, data, {"cookie": self.cookie} | named)
        opener = urllib.request.build_opener(_NoRedirect)
        try:
            response = opener.open(request, timeout=60)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            text = response.read().decode()
            told = {name.lower(): text for name, text in response.headers.items()}
            return Answer(response.status, told, text)

    def get_when(self, text: str, path: str) -> str:
        """The page as soon as it has the text: the node that is asked may lag behind."""
        return eventually(lambda: text in (page := self.get(path).text) and page)


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *_):
        return None
