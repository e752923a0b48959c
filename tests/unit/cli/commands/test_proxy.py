"""The `proxy` command."""

from statehouse.cli.main import run


def test_uses_the_token_from_the_environment(monkeypatch, tmp_path):
    configs = []

    class Proxy:
        def __init__(self, config):
            configs.append(config)

        async def serve(self, path):
            pass

    monkeypatch.setattr("statehouse._client.transport.proxy.Proxy", Proxy)
    monkeypatch.setenv("STATEHOUSE_TOKEN", "sh_1_secret")
    monkeypatch.setenv("STATEHOUSE_CA", "-----BEGIN CERTIFICATE-----")
    monkeypatch.chdir(tmp_path)  # On macOS, the absolute path is too long for a socket.
    assert run(["proxy", "--socket", "v1.sock"]) == 0
    (config,) = configs
    assert config.credentials.token == "sh_1_secret"


def test_regular_file_is_not_replaced(tmp_path, capsys):
    (tmp_path / "file").write_text("mine")
    assert run(["proxy", "--socket", str(tmp_path / "file")]) == 1
    assert "not a socket" in capsys.readouterr().err
