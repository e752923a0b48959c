"""Settings: argument before environment before default, and wrong ones named."""

from __future__ import annotations

import pytest
from statehouse._sync.client import Statehouse
from statehouse.config import ClientConfig, resolve
from statehouse.errors import InvalidRequestError

ENVIRONMENT = {
    "STATEHOUSE_URL": "one:1, two:2,",
    "STATEHOUSE_NAMESPACE": "theirs",
    "STATEHOUSE_TIMEOUT": "7.5",
}


def test_defaults():
    assert resolve(None, None, None, {}) == ClientConfig(
        endpoints=("localhost:50051",), namespace="default", timeout_s=30.0
    )


def test_the_environment_comes_before_the_defaults():
    assert resolve(None, None, None, ENVIRONMENT) == ClientConfig(
        endpoints=("one:1", "two:2"), namespace="theirs", timeout_s=7.5
    )


def test_arguments_come_before_the_environment():
    assert resolve("mine:3", "mine", 2, ENVIRONMENT) == ClientConfig(
        endpoints=("mine:3",), namespace="mine", timeout_s=2.0
    )


def test_empty_settings_count_as_unset():
    environment = {"STATEHOUSE_TIMEOUT": "", "STATEHOUSE_NAMESPACE": ""}
    assert resolve("", None, None, environment) == resolve(None, None, None, {})


def test_traces_are_made_only_if_somebody_asks():
    assert resolve(None, None, None, {"STATEHOUSE_TRACING": "1"}).tracing
    assert not resolve(None, None, None, {"STATEHOUSE_TRACING": "1"}, tracing=False).tracing
    assert not resolve(None, None, None, {"STATEHOUSE_TRACING": "0"}).tracing
    with pytest.raises(InvalidRequestError, match="STATEHOUSE_TRACING is 'yes'; give 1 or 0"):
        resolve(None, None, None, {"STATEHOUSE_TRACING": "yes"})


def test_a_token_is_taken_with_the_authority_it_is_sent_to(tmp_path):
    (tmp_path / "ca.crt").write_text("-----BEGIN")
    for ca in ("-----BEGIN", str(tmp_path / "ca.crt")):
        environment = {"STATEHOUSE_TOKEN": "sh_1_x", "STATEHOUSE_CA": ca}
        proof = resolve(None, None, None, environment).credentials
        assert (proof.ca, proof.token) == ("-----BEGIN", "sh_1_x")
        assert "sh_1_x" not in repr(proof)
        assert resolve(None, None, None, environment, credentials="").credentials is None
    with pytest.raises(InvalidRequestError, match="only sent encrypted: set STATEHOUSE_CA"):
        resolve(None, None, None, {"STATEHOUSE_TOKEN": "x"})
    with pytest.raises(InvalidRequestError, match="STATEHOUSE_CA: '/none': No such file"):
        resolve(None, None, None, {"STATEHOUSE_TOKEN": "x", "STATEHOUSE_CA": "/none"})


def test_a_namespace_that_is_no_name_is_refused_at_once():
    with pytest.raises(InvalidRequestError, match="namespace is 50051"):
        Statehouse("localhost", 50051)
    with pytest.raises(InvalidRequestError, match="namespace is ''"):
        resolve(None, "", None, {})


@pytest.mark.parametrize(
    ("given", "endpoint"),
    [
        ("host", "host:50051"),
        ("host:1", "host:1"),
        ("[::1]", "[::1]:50051"),
        ("[::1]:7", "[::1]:7"),
        (" host:1 ", "host:1"),
    ],
)
def test_ways_to_write_an_endpoint(given, endpoint):
    assert resolve(given, None, None, {}).endpoints == (endpoint,)


def test_a_list_of_endpoints_and_the_same_twice():
    assert resolve(["a:1", "b:1", "a:1"], None, None, {}).endpoints == ("a:1", "b:1")


@pytest.mark.parametrize("url", ["http://host:1", "host:0", "host:x", ":1", "::1", ",", "h:99999"])
def test_a_wrong_url_is_quoted_in_the_error(url):
    with pytest.raises(InvalidRequestError, match="url"):
        resolve(url, None, None, {})


@pytest.mark.parametrize("timeout", [0, -1, float("nan"), float("inf"), "soon"])
def test_a_wrong_timeout_is_named_with_its_source(timeout):
    with pytest.raises(InvalidRequestError, match=r"^timeout is"):
        resolve(None, None, timeout, {})
    with pytest.raises(InvalidRequestError, match=r"^STATEHOUSE_TIMEOUT is"):
        resolve(None, None, None, {"STATEHOUSE_TIMEOUT": str(timeout)})


def test_a_huge_timeout_is_one_that_grpc_can_count():
    assert resolve(None, None, 1e300, {}).timeout_s == 1e9
    with pytest.raises(InvalidRequestError):
        resolve(None, None, 10**400, {})


def test_a_client_reads_the_environment_when_it_is_made(monkeypatch):
    monkeypatch.setenv("STATEHOUSE_URL", "elsewhere:5")
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", "theirs")
    monkeypatch.setenv("STATEHOUSE_TIMEOUT", "3")
    with Statehouse() as client:
        assert repr(client) == "<Statehouse elsewhere:5 namespace='theirs'>"
        assert client.timeout == 3.0


@pytest.mark.parametrize("url", [5, [], [5], object(), {"one:1": 2}])
def test_what_is_no_address_is_refused_as_such(url):
    with pytest.raises(InvalidRequestError, match="url"):
        resolve(url, None, None, {})


def test_a_string_is_not_taken_for_its_letters():
    with Statehouse("localhost:1") as client, pytest.raises(InvalidRequestError, match="a list"):
        client.get_many("agent", "abc")
