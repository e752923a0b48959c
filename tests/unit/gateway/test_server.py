"""The server refuses to start with an unusable or unsafe address."""

import pytest
from statehouse.gateway.server import Settings, run

from statehouse import InvalidRequestError

SETTINGS = {
    "api": False,
    "console": True,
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
CA = {"STATEHOUSE_CA": "ca.crt"}


@pytest.mark.parametrize("url", ["console.example", "ftp://a.example", "https://a.example/path"])
def test_invalid_public_url_is_rejected(url):
    with pytest.raises(InvalidRequestError, match="use https://HOST without a path"):
        run(Settings(**SETTINGS, public_url=url), {}, print, print)


def test_non_loopback_address_requires_a_public_url():
    with pytest.raises(InvalidRequestError, match="put a TLS proxy"):
        run(Settings(**SETTINGS | {"host": "0.0.0.0"}, public_url=""), {}, print, print)


@pytest.mark.parametrize(
    ("settings", "environment", "message"),
    [
        ({"host": "0.0.0.0", "tls_cert": "a.crt"}, {}, "requires a cluster with users"),
        ({"public_url": "https://a.example"}, {}, "requires a cluster with users"),
        ({"host": "0.0.0.0", "url": "./data"}, CA, "requires a cluster with users"),
        ({"host": "0.0.0.0"}, CA, "requires TLS"),
        ({"host": "0.0.0.0", "public_url": "http://a.example"}, CA, "requires TLS"),
        ({}, {"STATEHOUSE_SERVE_TOKEN": "short"}, "at least 16"),
        ({}, CA | {"STATEHOUSE_SERVE_TOKEN": "x" * 16}, "only for a database without users"),
    ],
)
def test_api_refuses_unsafe_settings(settings, environment, message):
    api = SETTINGS | {"api": True, "console": False} | settings
    with pytest.raises(InvalidRequestError, match=message):
        run(Settings(**api), environment, pytest.fail, pytest.fail)


def test_a_public_url_on_loopback_allows_a_containers_address(monkeypatch):
    def listen(host, port):
        raise InterruptedError(host)

    monkeypatch.setattr("statehouse.gateway.server._listen", listen)
    settings = SETTINGS | {"api": True, "host": "0.0.0.0", "public_url": "http://localhost:8600"}
    with pytest.raises(InterruptedError):
        run(Settings(**settings), {}, pytest.fail, pytest.fail)


def warnings_at_start(**settings):
    warnings = []

    def ready(address):
        raise InterruptedError(address)

    with pytest.raises(InterruptedError, match="http://127"):
        run(Settings(**SETTINGS | settings, public_url=""), {}, ready, warnings.append)
    return warnings


@pytest.mark.slow
def test_a_directory_gets_time_to_open(tmp_path, monkeypatch):
    monkeypatch.setattr("statehouse.console.nodes.POLL_TIMEOUT_S", 0)
    assert warnings_at_start(url=str(tmp_path / "data"), timeout_s=120.0) == []


def test_a_directory_that_cannot_be_opened_is_not_called_unreachable(tmp_path):
    (tmp_path / "file").touch()
    (warning,) = warnings_at_start(url=str(tmp_path / "file" / "data"))
    assert str(tmp_path / "file" / "data") in warning
    assert "statehoused is running" not in warning


def test_unreachable_cluster_is_only_a_warning():
    (warning,) = warnings_at_start(url="127.0.0.1:1")
    assert "127.0.0.1:1 is unreachable" in warning
    assert "statehoused is running" in warning
