"""A console that nobody could use, or that everybody could read, does not start."""

from __future__ import annotations

import pytest
from statehouse.console.server import Settings, run

from statehouse import InvalidRequestError

SETTINGS = {
    "host": "127.0.0.1",
    "port": 0,
    "read_only": False,
    "trace_url": "",
    "actor": "grace",
    "url": None,
    "credentials": None,
    "namespace": "default",
    "timeout_s": 1.0,
}


@pytest.mark.parametrize("given", ["console.example", "ftp://a.example", "https://a.example/path"])
def test_a_public_address_must_be_that_of_a_site(given):
    with pytest.raises(InvalidRequestError, match="give https:// and a name"):
        run(Settings(**SETTINGS, public_url=given), print, print)


def test_others_reach_it_by_a_proxy_only():
    with pytest.raises(InvalidRequestError, match="put a proxy with TLS"):
        run(Settings(**SETTINGS | {"host": "0.0.0.0"}, public_url=""), print, print)


def test_it_says_that_no_cluster_answers_and_goes_on():
    told = []

    def ready(address):
        raise InterruptedError(address)

    with pytest.raises(InterruptedError, match="http://127"):
        run(Settings(**SETTINGS | {"url": "127.0.0.1:1"}, public_url=""), ready, told.append)
    (warning,) = told
    assert "127.0.0.1:1 cannot be asked now" in warning
    assert "Is statehoused running there" in warning
