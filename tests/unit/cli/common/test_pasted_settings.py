"""Files and settings work as editors save them and people paste them, or their fault is named."""

from datetime import UTC, datetime

import pytest
from statehouse._shared.ca import CertificateAuthority
from statehouse.config import resolve
from statehouse_server import config as node_config

from statehouse import InvalidRequestError

FORMS = {
    "plain": ("utf-8", "\n"),
    "Notepad": ("utf-8", "\r\n"),
    "byte order mark": ("utf-8-sig", "\r\n"),
    "PowerShell": ("utf-16", "\r\n"),
}


@pytest.fixture
def certs(tmp_path):
    CertificateAuthority.create(tmp_path / "certs", {"n1": ["127.0.0.1"]}, 1, datetime.now(UTC), 9)
    return tmp_path / "certs"


@pytest.fixture
def readers(certs, ctl, client):
    """By name: a text, and a function from its file to what was understood, or to the error."""

    def attempt(read):
        def attempted(path):
            try:
                return read(path)
            except (InvalidRequestError, node_config.ConfigError) as error:
                return str(error)

        return attempted

    def credentials(path):
        found = resolve(None, None, None, {}, path).credentials
        return found.ca, found.certificate, found.key, found.token

    def ca(path):
        return resolve(None, None, None, {"STATEHOUSE_CA": str(path)}, token="t").credentials.ca

    def stored(result, agent):
        return result.err if result.code else client.get(agent, "name")

    client.put("scout", "name", "Zoë")
    return {
        "config": (
            'log_level = "debug"\n',
            attempt(lambda path: node_config.load({}, {}, path).config.log_level),
        ),
        "credentials": ((certs / "admin.toml").read_text(), attempt(credentials)),
        "CA": ((certs / "ca.crt").read_text(), attempt(lambda path: ca(path).split())),
        "history": (
            ctl("dump", "scout", "--history").out,
            lambda path: (result := ctl("verify", "--file", path)).code and result.err,
        ),
        "dump": (
            ctl("dump", "scout").out,
            lambda path: stored(ctl("load", "copy", path, "--merge"), "copy"),
        ),
        "value": (
            '"Zoë"\n',
            lambda path: stored(ctl("put", "new", "name", "-", stdin=path.read_bytes()), "new"),
        ),
    }


@pytest.mark.parametrize("reader", ["config", "credentials", "CA", "history", "dump", "value"])
def test_every_form_of_a_file_is_read_alike_or_its_encoding_is_named(readers, reader, tmp_path):
    text, read = readers[reader]
    outcomes = {}
    for form, (encoding, newline) in FORMS.items():
        (tmp_path / "file").write_text(text, encoding, newline=newline)
        outcomes[form] = read(tmp_path / "file")
    assert "Save it as UTF-8" in outcomes.pop("PowerShell")
    assert "Error" not in str(outcomes["plain"])
    assert all(outcome == outcomes["plain"] for outcome in outcomes.values())


@pytest.mark.parametrize("ending", ["\n", "\r\n", " "])
def test_whitespace_around_a_token_a_url_or_a_path_is_dropped(certs, tmp_path, ending):
    pasted = {
        "STATEHOUSE_TOKEN": f" sh_token{ending}",
        "STATEHOUSE_CA": f"{certs}/ca.crt{ending}",
        "STATEHOUSE_CREDENTIALS": f"{certs}/admin.toml{ending}",
    }
    assert resolve(None, None, None, pasted).credentials.token == "sh_token"
    assert (
        resolve(None, None, None, {"STATEHOUSE_URL": f" {tmp_path}{ending}"}).directory == tmp_path
    )


def test_whitespace_around_a_namespace_is_refused_only_in_the_environment(ctl, client, monkeypatch):
    pasted = client.namespace + " "
    with pytest.raises(InvalidRequestError, match=f"'{pasted}'.*'{client.namespace}'"):
        resolve(None, None, None, {"STATEHOUSE_NAMESPACE": pasted})
    assert resolve(None, pasted, None, {"STATEHOUSE_NAMESPACE": pasted}).namespace == pasted

    monkeypatch.setenv("STATEHOUSE_NAMESPACE", pasted)
    assert "with whitespace around it" in ctl("put", "scout", "goal", "1").err
    assert ctl("--namespace", pasted, "put", "scout", "goal", "2").code == 0
    assert ctl("get", "scout", "goal", "--namespace", pasted, "-o", "json").code == 0
    assert client.with_options(namespace=pasted).get("scout", "goal") == 2
    assert ctl("namespaces").code == 0


def test_tilde_is_the_home_directory(certs, tmp_path, ctl, client, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    environment = {"STATEHOUSE_CA": "~/certs/ca.crt"}
    assert resolve(None, None, None, environment, token="t").credentials.file == certs / "ca.crt"
    assert resolve(None, None, None, {}, "~/certs/admin.toml").credentials.file.parent == certs
    node = node_config.load({"data_dir": "~/data", "certs_dir": "~/certs/n1"}, {}, None).config
    assert (node.data_dir, node.certs_dir) == (tmp_path / "data", str(certs / "n1"))

    client.put("scout", "goal", "water")
    assert ctl("dump", "scout", "--output=~/dump.json").code == 0
    assert ctl("load", "copy", "~/dump.json").code == 0
    assert ctl("put", "scout", "file", "--bytes-file=~/dump.json").code == 0
    assert str(tmp_path / "users.csv") in ctl("threads", "--assign-users=~/users.csv").err


def test_node_does_not_start_empty_beside_its_data_in_a_folder_named_tilde(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "~/data").mkdir(parents=True)
    (tmp_path / "~/data/identity.json").touch()
    with pytest.raises(
        node_config.ConfigError, match=f"Move that directory to {tmp_path}/home/data"
    ):
        node_config.load({"data_dir": "~/data"}, {}, None)


def test_capital_m_is_neither_minutes_nor_months(ctl, client):
    client.put("scout", "goal", "water")
    assert "months or minutes" in ctl("get", "scout", "goal", "--at", "1M ago").err
    for age in ("1m ago", "1MIN ago", "1H ago"):
        assert "months" not in ctl("get", "scout", "goal", "--at", age).err


def test_put_keeps_every_byte_of_a_string(ctl, client):
    text = "\ufeffname,city\r\nZoë\r10%\n"
    assert ctl("put", "scout", "table", "--string", "-", stdin=text).code == 0
    assert client.get("scout", "table") == text


def test_put_and_load_store_a_number_exactly_or_refuse_it(ctl, client):
    assert "send it as a string" in ctl("put", "shop", "price", "1.000000000000000001").err
    client.put("shop", "price", 1.5)
    dump = ctl("dump", "shop").out
    result = ctl("load", "copy", "-", stdin=dump.replace("1.5", "1.500000000000000001"))
    assert "send it as a string" in result.err
    assert "copy" not in client.list_agents()
