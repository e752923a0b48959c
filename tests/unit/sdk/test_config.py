"""Configuration precedence, and errors that name the invalid setting."""

from pathlib import Path

import pytest
from statehouse._client.blocking.client import Statehouse
from statehouse.config import ClientConfig, Credentials, resolve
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


def test_environment_overrides_defaults():
    assert resolve(None, None, None, ENVIRONMENT) == ClientConfig(
        endpoints=("one:1", "two:2"), namespace="theirs", timeout_s=7.5
    )


def test_arguments_override_the_environment():
    assert resolve("mine:3", "mine", 2, ENVIRONMENT) == ClientConfig(
        endpoints=("mine:3",), namespace="mine", timeout_s=2.0
    )


def test_empty_settings_count_as_unset():
    environment = {"STATEHOUSE_TIMEOUT": "", "STATEHOUSE_NAMESPACE": ""}
    assert resolve("", None, None, environment) == resolve(None, None, None, {})


def test_tracing_is_opt_in():
    assert resolve(None, None, None, {"STATEHOUSE_TRACING": "1"}).tracing
    assert not resolve(None, None, None, {"STATEHOUSE_TRACING": "1"}, tracing=False).tracing
    assert not resolve(None, None, None, {"STATEHOUSE_TRACING": "0"}).tracing
    with pytest.raises(InvalidRequestError, match="STATEHOUSE_TRACING is 'yes'; use 1, links or 0"):
        resolve(None, None, None, {"STATEHOUSE_TRACING": "yes"})


def test_token_requires_a_ca(tmp_path):
    (tmp_path / "ca.crt").write_text("-----BEGIN")
    for ca in ("-----BEGIN", str(tmp_path / "ca.crt")):
        environment = {"STATEHOUSE_TOKEN": "sh_1_x", "STATEHOUSE_CA": ca}
        credentials = resolve(None, None, None, environment).credentials
        assert (credentials.ca, credentials.token) == ("-----BEGIN", "sh_1_x")
        assert "sh_1_x" not in repr(credentials)
        assert resolve(None, None, None, environment, credentials="").credentials is None
    with pytest.raises(InvalidRequestError, match="tokens require TLS: set STATEHOUSE_CA"):
        resolve(None, None, None, {"STATEHOUSE_TOKEN": "x"})
    with pytest.raises(InvalidRequestError, match="STATEHOUSE_CA: '/none': No such file"):
        resolve(None, None, None, {"STATEHOUSE_TOKEN": "x", "STATEHOUSE_CA": "/none"})


def secrets_of(credentials: Credentials):
    return credentials.ca, credentials.certificate, credentials.key, credentials.token


def test_the_ca_file_of_a_token_is_reloaded(tmp_path):
    file = tmp_path / "ca.crt"
    file.write_text("CA")
    environment = {"STATEHOUSE_TOKEN": "mine", "STATEHOUSE_CA": str(file)}
    credentials = resolve(None, None, None, environment).credentials
    file.write_text("")
    assert credentials.renewed() is credentials
    file.write_text("new CA")
    assert secrets_of(credentials.renewed()) == ("new CA", "", "", "mine")


def test_a_missing_token_does_not_fall_back_to_the_programs_own(tmp_path, monkeypatch):
    file = tmp_path / "admin.toml"
    file.write_text('url = "db:1"\nca = "CA"\ntoken = "admin"')
    Statehouse("db:1", token=None).close()
    with pytest.raises(InvalidRequestError, match="token is None"):
        Statehouse(credentials=file, token=None)
    for environment in (
        {"STATEHOUSE_CREDENTIALS": str(file)},
        {"STATEHOUSE_TOKEN": "admin", "STATEHOUSE_CA": "-----BEGIN"},
    ):
        with monkeypatch.context() as patch:
            for name, value in environment.items():
                patch.setenv(name, value)
            with pytest.raises(InvalidRequestError, match="token is None"):
                Statehouse(token=None)
            Statehouse().close()


def test_token_argument_replaces_every_other_identity(tmp_path):
    file = tmp_path / "admin.toml"
    file.write_text('url = "db:1"\nca = "CA"\ncertificate = "C"\nkey = "K"\ntoken = "admin"')
    config = resolve(None, None, None, {"STATEHOUSE_TOKEN": "other"}, file, token="mine")
    assert (config.endpoints, secrets_of(config.credentials)) == (("db:1",), ("CA", "", "", "mine"))
    file.write_text(file.read_text().replace('"CA"', '"new CA"'))
    assert secrets_of(config.credentials.renewed()) == ("new CA", "", "", "mine")
    with pytest.raises(InvalidRequestError, match="token must be a token"):
        resolve(None, None, None, {}, file, token="")
    with pytest.raises(InvalidRequestError, match="tokens require TLS"):
        Statehouse("db:1", token="mine")
    with pytest.raises(InvalidRequestError, match="credentials do not apply"):
        Statehouse(tmp_path, token="mine")


def test_invalid_namespace_is_rejected_immediately():
    with pytest.raises(InvalidRequestError, match="namespace is 50051"):
        Statehouse("localhost", 50051)
    with pytest.raises(InvalidRequestError, match="namespace is ''"):
        resolve(None, "", None, {})


@pytest.mark.parametrize(
    ("url", "endpoint"),
    [
        ("host", "host:50051"),
        ("host:1", "host:1"),
        ("[::1]", "[::1]:50051"),
        ("[::1]:7", "[::1]:7"),
        (" host:1 ", "host:1"),
    ],
)
def test_endpoint_formats(url, endpoint):
    assert resolve(url, None, None, {}).endpoints == (endpoint,)


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://me:secret@host/agents",
        "host=db dbname=agents password=secret",
        "sqlite+aiosqlite:///sessions.db",
        "checkpoints.sqlite",
        "data/sessions.db",
        ":memory:",
    ],
)
def test_the_location_of_a_sql_database_is_rejected_without_its_password(url):
    with pytest.raises(InvalidRequestError, match="statehouse-import") as caught:
        resolve(url, None, None, {})
    assert "secret" not in str(caught.value)
    assert resolve("statehouse.db:1", None, None, {}).endpoints == ("statehouse.db:1",)


def test_endpoint_list_is_deduplicated():
    assert resolve(["a:1", "b:1", "a:1"], None, None, {}).endpoints == ("a:1", "b:1")


@pytest.mark.parametrize("url", ["http://host:1", "host:0", "host:x", ":1", "::1", ",", "h:99999"])
def test_invalid_url_is_quoted_in_the_error(url):
    with pytest.raises(InvalidRequestError, match="url"):
        resolve(url, None, None, {})


@pytest.mark.parametrize("timeout", [0, -1, float("nan"), float("inf"), "soon"])
def test_invalid_timeout_error_names_its_source(timeout):
    with pytest.raises(InvalidRequestError, match=r"^timeout is"):
        resolve(None, None, timeout, {})
    with pytest.raises(InvalidRequestError, match=r"^STATEHOUSE_TIMEOUT is"):
        resolve(None, None, None, {"STATEHOUSE_TIMEOUT": str(timeout)})


def test_huge_timeout_is_capped_for_grpc():
    assert resolve(None, None, 1e300, {}).timeout_s == 1e9
    with pytest.raises(InvalidRequestError):
        resolve(None, None, 10**400, {})


def test_client_reads_the_environment_at_construction(monkeypatch):
    monkeypatch.setenv("STATEHOUSE_URL", "elsewhere:5")
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", "theirs")
    monkeypatch.setenv("STATEHOUSE_TIMEOUT", "3")
    with Statehouse() as client:
        assert repr(client) == "<Statehouse elsewhere:5 namespace='theirs'>"
        assert client.timeout == 3.0


@pytest.mark.parametrize("url", [5, [], [5], object(), {"one:1": 2}])
def test_invalid_address_is_rejected(url):
    with pytest.raises(InvalidRequestError, match="url"):
        resolve(url, None, None, {})


def test_string_is_not_iterated_as_a_list():
    with Statehouse("localhost:1") as client, pytest.raises(InvalidRequestError, match="a list"):
        client.get_many("agent", "abc")


@pytest.mark.parametrize("url", ["./a,b", Path("a,b"), "~/a,b", "./c/../a,b/", ["./a,b"]])
def test_path_names_a_directory(url, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    # Credentials in the environment are for servers.
    config = resolve(url, None, None, {"STATEHOUSE_CREDENTIALS": "/none", "STATEHOUSE_TOKEN": "x"})
    expected = tmp_path.resolve() / "a,b"
    assert config == ClientConfig(endpoints=(str(expected),), directory=expected)
    assert resolve(None, None, None, {"STATEHOUSE_URL": str(expected)}) == config


def test_bare_name_is_never_a_directory():
    assert resolve("agent-data", None, None, {}).directory is None
    for url in ("data/agent", "host:1/path", ["./a", "./b"]):
        with pytest.raises(InvalidRequestError, match=r"a directory that starts with \./"):
            resolve(url, None, None, {})


def test_directory_takes_no_credentials():
    with pytest.raises(InvalidRequestError, match="credentials do not apply"):
        resolve("./data", None, None, {}, credentials="reader.toml")


def test_deeply_nested_credentials_are_rejected(tmp_path):
    file = tmp_path / "reader.toml"
    file.write_text("url = " + "[" * 5000)
    with pytest.raises(InvalidRequestError, match="credentials"):
        resolve(None, None, None, {}, credentials=file)


def test_credentials_in_place_of_their_path_are_not_quoted():
    environment = {"STATEHOUSE_CREDENTIALS": 'url = "one:1"\ntoken = "hunter2"'}
    with pytest.raises(InvalidRequestError, match="path of a file") as raised:
        resolve(None, None, None, environment)
    assert "hunter2" not in str(raised.value)


def test_follower_reads():
    environment = {"STATEHOUSE_FOLLOWER_READS": "1"}
    assert resolve(None, None, None, environment).follower_reads
    assert not resolve(None, None, None, environment, follower_reads=False).follower_reads
    with pytest.raises(InvalidRequestError, match="STATEHOUSE_FOLLOWER_READS is 'yes'; use 1 or 0"):
        resolve(None, None, None, {"STATEHOUSE_FOLLOWER_READS": "yes"})
    with pytest.raises(InvalidRequestError, match="follower_reads is '0'; use True or False"):
        resolve(None, None, None, {}, follower_reads="0")
