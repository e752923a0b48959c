import dataclasses
import socket
import tomllib
from pathlib import Path

import pytest
from statehouse_server import cli
from statehouse_server.config import ConfigError, NodeConfig, load

DOCS_PAGE = Path(__file__).resolve().parents[2] / "docs" / "configuration.md"


def load_config(flags=None, environment=None, file=None) -> NodeConfig:
    return load(flags or {}, environment or {}, file).config


def write_config(tmp_path: Path, text: str) -> Path:
    file = tmp_path / "node.toml"
    file.write_text(text, "utf-8")
    return file


def test_default_is_a_single_node_on_loopback():
    settings = load_config()
    assert settings == NodeConfig()
    assert settings.is_single_node
    assert settings.peer_address == ""
    assert settings.listen == "127.0.0.1:50051"


def test_precedence_is_flag_then_environment_then_file_then_default(tmp_path):
    file = write_config(tmp_path, 'name = "file"\nlisten = "127.0.0.1:1"\ndata_dir = "f"\n')
    environment = {"STATEHOUSE_NAME": "env", "STATEHOUSE_ADDR": "127.0.0.1:2"}
    effective = load({"name": "flag"}, environment, file)
    assert effective.config.name == "flag"
    assert effective.config.listen == "127.0.0.1:2"
    assert effective.config.data_dir == Path("f")
    assert effective.config.log_level == "info"
    assert effective.sources["name"] == "flag --name"
    assert effective.sources["listen"] == "environment variable STATEHOUSE_ADDR"
    assert effective.sources["data_dir"] == f"file {file}"
    assert effective.sources["log_level"] == "default"


def test_empty_variable_is_treated_as_unset():
    assert (
        load_config(environment={"STATEHOUSE_NAME": "", "STATEHOUSE_USE_MEMORY": ""})
        == NodeConfig()
    )


def test_non_loopback_http_listen_requires_tls_or_insecure():
    for address in ("", "127.0.0.1:0"):
        assert load_config({"http_listen": address}).http_listen == address
    with pytest.raises(ConfigError, match=r"http_listen .* is not a loopback address"):
        load_config({"http_listen": "0.0.0.0:9464"})
    for overrides in ({"certs_dir": "certs/n1"}, {"insecure": True}, {"listen": "0.0.0.0:1"}):
        assert (
            load_config({"http_listen": "0.0.0.0:9464", **overrides}).http_listen == "0.0.0.0:9464"
        )


@pytest.mark.parametrize("text", ["0", "false", "no", "off", "FALSE", " Off "])
def test_false_boolean_values(text):
    assert not load_config(environment={"STATEHOUSE_USE_MEMORY": text}).use_memory


@pytest.mark.parametrize("text", ["1", "true", "yes", "on", "True"])
def test_true_boolean_values(text):
    assert load_config(environment={"STATEHOUSE_USE_MEMORY": text}).use_memory


def test_peers_are_read_from_text_and_from_a_table(tmp_path):
    file = write_config(tmp_path, '[peers]\nn1 = "127.0.0.1:1"\nn2 = "127.0.0.1:2"\n')
    peers = {"n1": "127.0.0.1:1", "n2": "127.0.0.1:2"}
    assert load_config(file=file).peers == peers
    assert load_config({"peers": " n1=127.0.0.1:1 , n2 = 127.0.0.1:2,"}).peers == peers


def test_peer_address_defaults_to_the_entry_in_peers():
    settings = load_config({"name": "n2", "peers": "n1=127.0.0.1:1,n2=127.0.0.1:2"})
    assert settings.peer_address == "127.0.0.1:2"
    assert not settings.is_single_node


@pytest.mark.parametrize(
    ("flags", "setting"),
    [
        ({"name": "no spaces"}, "name"),
        ({"name": ""}, "name"),
        ({"name": "x" * 64}, "name"),
        ({"listen": "nowhere"}, "listen"),
        ({"listen": "0.0.0.0:50051", "use_memory": True}, "listen"),
        ({"listen": "example.org:1", "peers": "n1=127.0.0.1:1,n2=127.0.0.1:2"}, "listen"),
        ({"http_listen": "9464"}, "http_listen"),
        ({"peer_listen": "10.0.0.1:50051", "join": True}, "peer_listen"),
        ({"peer_listen": "127.0.0.1:0"}, "peer_listen"),
        ({"peers": "n1=10.0.0.1:1,n2=10.0.0.2:1"}, "peer_listen"),
        ({"peers": "n1"}, "peers"),
        ({"peers": "n1=127.0.0.1:1,n1=127.0.0.1:2"}, "peers"),
        ({"peers": "n1=127.0.0.1:1,n2=127.0.0.1:1"}, "peers"),
        ({"peers": "n2=127.0.0.1:1"}, "peers"),
        ({"join": True}, "peer_listen"),
        ({"use_memory": True, "peers": "n1=127.0.0.1:1"}, "use_memory"),
        ({"use_memory": "perhaps"}, "use_memory"),
        ({"data_dir": ""}, "data_dir"),
        ({"log_level": "loud"}, "log_level"),
        ({"log_format": "xml"}, "log_format"),
        ({"advertise": "here"}, "advertise"),
        (
            {"insecure": True, "listen": "0.0.0.0:1", "peers": "n1=127.0.0.1:1"},
            "listen",
        ),
    ],
)
def test_invalid_setting_is_rejected_with_its_name_and_source(flags, setting):
    with pytest.raises(ConfigError) as error:
        load_config(flags)
    assert str(error.value).startswith(setting)
    assert "(" in str(error.value)


def test_error_names_the_environment_variable():
    with pytest.raises(ConfigError, match="environment variable STATEHOUSE_ADDR"):
        load_config(environment={"STATEHOUSE_ADDR": "x"})


@pytest.mark.parametrize(
    ("flags", "generates_certificates"),
    [
        ({"listen": "0.0.0.0:50051"}, True),
        ({"peers": "n1=10.0.0.1:50051"}, True),
        ({"listen": "127.0.0.1:50051"}, False),
        ({"listen": "0.0.0.0:50051", "insecure": True}, False),
        ({"listen": "0.0.0.0:50051", "certs_dir": "certs/n1"}, False),
    ],
)
def test_single_node_on_a_non_loopback_address_generates_certificates(
    flags, generates_certificates
):
    assert load_config(flags).generates_certificates is generates_certificates


@pytest.mark.parametrize(
    ("flags", "has_fast_path"),
    [
        ({}, True),
        ({"insecure": True}, True),
        ({"listen": "0.0.0.0:50051"}, True),
        ({"listen": "0.0.0.0:50051", "insecure": True}, False),
        ({"listen": "0.0.0.0:50051", "insecure": True, "fast_path_port": 52051}, True),
        ({"no_fast_path": True, "fast_path_port": 52051}, False),
    ],
)
def test_no_port_is_exposed_without_authentication_unless_it_is_configured(flags, has_fast_path):
    assert load_config(flags).has_fast_path is has_fast_path


def test_insecure_allows_a_non_loopback_address():
    settings = load_config({"listen": "0.0.0.0:50051", "insecure": True})
    assert settings.listen == "0.0.0.0:50051"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("nmae = 1", "unknown setting"),
        ('[peers]\nn1 = "a:1"\nhttp_listen = "a:2"', "http_listen below .peers.*move it above"),
        ("name = ", "not valid TOML"),
        pytest.param("name = " + "[" * 5000, "not valid TOML", id="deep"),
        pytest.param("name = " + "1" * 5000, "not valid TOML", id="long integer"),
        ("name = 5", "not a string"),
        ("peers = 5", "not a string"),
        ("\xff", "TOML"),
    ],
)
def test_invalid_file_is_rejected(tmp_path, text, message):
    with pytest.raises(ConfigError, match=message):
        load_config(file=write_config(tmp_path, text))


def test_disk_reserve_is_an_integer(tmp_path):
    assert load_config(flags={"disk_reserve_mib": "64"}).disk_reserve_mib == 64
    assert load_config(file=write_config(tmp_path, "disk_reserve_mib = 3")).disk_reserve_mib == 3
    for invalid in ("much", "-1", "0.5", "9" * 10, ""):
        with pytest.raises(ConfigError, match="disk_reserve_mib"):
            load_config(flags={"disk_reserve_mib": invalid})


def test_cache_size_default_and_validation(tmp_path):
    assert load_config().cache_size_mib == 64
    assert load_config(file=write_config(tmp_path, "cache_size_mib = 2048")).cache_size_mib == 2048
    for invalid in ("1GB", "0", "15", "9" * 10):
        with pytest.raises(ConfigError, match="cache_size_mib"):
            load_config(flags={"cache_size_mib": invalid})


def test_max_stale_read_time_default_and_validation():
    assert load_config().max_stale_read_time_s == 300
    assert load_config(flags={"max_stale_read_time_s": "0"}).max_stale_read_time_s == 0
    with pytest.raises(ConfigError, match="max_stale_read_time_s"):
        load_config(environment={"STATEHOUSE_MAX_STALE_READ_TIME": "-1"})


def test_consistency_check_interval_sources_and_validation(tmp_path):
    assert load_config().consistency_check_interval_s == 10
    assert (
        load_config(flags={"consistency_check_interval_s": "0.5"}).consistency_check_interval_s
        == 0.5
    )
    assert (
        load_config(
            environment={"STATEHOUSE_CONSISTENCY_CHECK_INTERVAL": "0"}
        ).consistency_check_interval_s
        == 0
    )
    assert (
        load_config(
            file=write_config(tmp_path, "consistency_check_interval_s = 3")
        ).consistency_check_interval_s
        == 3
    )
    for invalid in ("soon", "-1", "0.01", "1e9", "nan"):
        with pytest.raises(ConfigError, match="consistency_check_interval_s"):
            load_config(flags={"consistency_check_interval_s": invalid})
    with pytest.raises(ConfigError, match="consistency_check_interval_s"):
        load_config(file=write_config(tmp_path, "consistency_check_interval_s = true"))


def test_missing_file_is_rejected(tmp_path):
    with pytest.raises(ConfigError, match="cannot be read"):
        load_config(file=tmp_path / "none.toml")


def test_print_config_output_round_trips(tmp_path):
    flags = {"name": "n2", "peers": "n1=127.0.0.1:1,n2=127.0.0.1:2", "data_dir": 'a "b"\\c'}
    effective = load(flags, {}, None)
    output = cli.format_config(effective)
    assert len(output.splitlines()) == len(dataclasses.fields(NodeConfig))
    assert tomllib.loads(output)["name"] == "n2"
    assert load_config(file=write_config(tmp_path, output)) == effective.config


def test_docs_list_every_setting_with_its_flag_variable_and_default():
    page = DOCS_PAGE.read_text("utf-8")
    rows = [line for line in page.splitlines() if line.startswith("| `")]
    defaults = {
        setting.name: getattr(NodeConfig(), setting.name)
        for setting in dataclasses.fields(NodeConfig)
    }
    for row, setting in zip(rows, dataclasses.fields(NodeConfig), strict=True):
        info, default = setting.metadata, cli.as_toml(defaults[setting.name])
        cells = setting.name, info["flag"], info["variable"], default
        assert row == " | ".join(["", *(f"`{cell}`" for cell in cells), info["text"], ""]).strip()


@pytest.mark.parametrize(
    ("flags", "advertised"),
    [
        ({"peers": "n1=n1.db:51051,n2=n2.db:51051"}, "n1.db:51051"),
        ({"peer_advertise": "gateway:7000"}, "gateway:7000"),
        ({"advertise": "n1.db:50051"}, "n1.db:51051"),
        ({"listen": "[fd00::1]:50051", "join": True}, "[fd00::1]:51051"),
        ({"listen": "0.0.0.0:50051"}, f"{socket.gethostname()}:51051"),
    ],
)
def test_wildcard_is_listened_on_but_not_advertised(flags, advertised):
    settings = load_config({"insecure": True, "peer_listen": "0.0.0.0:51051", **flags})
    assert settings.peer_address == "0.0.0.0:51051"
    assert settings.advertised_peer_address == advertised
    assert not settings.advertised_client_address().is_wildcard()


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"advertise": "0.0.0.0:1"}, "wildcard"),
        ({"peer_advertise": "[::]:1"}, "wildcard"),
        ({"peers": "n1=0.0.0.0:1"}, "wildcard"),
        ({"peers": "n1=127.0.0.1:1", "peer_advertise": "127.0.0.1:2"}, "make them equal"),
        ({"election_timeout_s": "0.3"}, "at least 4 times heartbeat_interval_s"),
        ({"election_timeout_s": "nan"}, "between"),
        ({"heartbeat_interval_s": "0"}, "between"),
    ],
)
def test_unusable_addresses_and_timeouts_are_rejected(flags, message):
    with pytest.raises(ConfigError, match=message):
        load_config(flags)


def test_joining_node_takes_its_address_from_peers():
    settings = load_config({"join": True, "name": "n2", "peers": "n1=127.0.0.1:1,n2=127.0.0.1:2"})
    assert (settings.join, settings.peer_address) == (True, "127.0.0.1:2")
