"""Output of the recovery commands, and self-generated certificates."""

from statehouse_cluster.network.certificates import handshake_in_memory
from statehouse_server import cli, config
from statehouse_server.core.codec import Head
from statehouse_server.recovery.force_new_cluster import NewCluster

from statehouse import config as sdk_config


def test_new_cluster_reports_whether_members_can_be_added(tmp_path):
    for flags, expected in (
        ({}, "to allow that, create it again with --peer-listen"),
        ({"peer_listen": "127.0.0.1:51051"}, "then add members"),
    ):
        settings = config.load(flags, {}, None).config
        assert expected in cli._describe_cluster(settings, NewCluster("new", Head(), 1))


def test_self_generated_certificates_match_cert_init_and_are_reused(tmp_path):
    flags = {"listen": "0.0.0.0:4000", "data_dir": tmp_path / "data"}
    settings = cli.with_certificates(config.load(flags, {}, None).config)
    before = cli.certificates(settings)
    admin = tmp_path / "data/secure/admin.toml"
    assert sdk_config.resolve(None, None, None, {}, admin).endpoints == ("localhost:4000",)
    admin_bytes = admin.read_bytes()

    moved = config.load(flags | {"advertise": "db1.corp:4000"}, {}, None).config
    after = cli.certificates(cli.with_certificates(moved))
    assert admin.read_bytes() == admin_bytes
    handshake_in_memory(before.context(server_side=True), after.context(server_side=False))

    (tmp_path / "data/secure/ca.key").unlink()
    pem = after.pem()
    assert cli.certificates(cli.with_certificates(moved)).pem() == pem
