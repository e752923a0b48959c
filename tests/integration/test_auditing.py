"""History names the user who really acted, and privileged acts leave a trace."""

import io
import json
import re
import sys

import pytest
from statehouse.cli.main import run

from tests.helpers.secure_cluster import SecureCluster

FORGERY = "x  login=grace\ncommit_ts 999  login=grace"


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    with SecureCluster(tmp_path_factory.mktemp("auditing"), nodes=1, clients="both") as cluster:
        with cluster.client() as admin:
            admin.auth.set_user("admin", ["admin"])
        cluster.create_user("cleo", roles=["writer"])
        with cluster.client("cleo") as cleo:
            cleo.put("policy", "limit", 9, actor="cleo", reason="as decided")
            with cleo.begin_transaction(actor="grace") as tx:
                tx.put("loan", "approval", {"amount": tx.get("policy", "limit")})
        yield cluster


@pytest.fixture
def ctl(secure, capsys, monkeypatch):
    def ctl(*arguments, user="admin"):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"n\nq\n")))
        options = ["--url", secure.nodes[0].client_address]
        options += ["--credentials", str(secure.directory / f"certs/{user}.toml")]
        assert run([*options, *map(str, arguments)]) == 0, capsys.readouterr().err
        return capsys.readouterr().out

    return ctl


@pytest.mark.parametrize(
    ("command", "field"),
    [
        ("replay loan", "user"),
        ("replay loan --verbose", "user"),
        ("replay loan --step", "user"),
        ("tail loan", "user"),
        ("watch loan --after 0 --limit 1", "user"),
        ("history loan approval", "login"),
        ("blame loan", "login"),
        ("explain loan approval", "login"),
        ("impact policy limit", "login"),
    ],
)
def test_the_login_stands_beside_the_claimed_actor(ctl, command, field):
    text = ctl(*command.split())
    assert len(re.findall(r'login=cleo\s+(actor: ")?grace', text)) == text.count("grace") > 0
    assert re.search(rf'"{field}": ?"cleo"', ctl(*command.split(), "-o", "json"))


def test_an_actor_that_equals_the_login_is_not_repeated(ctl):
    assert ctl("history", "policy", "limit").endswith("  9  login=cleo  as decided\n")
    assert ctl("replay", "policy", "--step").count("cleo") == 1


def test_nothing_that_a_client_names_can_imitate_a_login_or_start_a_line(secure, ctl):
    key = "k  login=grace"
    texts = dict.fromkeys(["actor", "reason", "run_id", "tool_call_id"], FORGERY)
    with secure.client("cleo") as cleo:
        cleo.set_attributes("forger", {"login": "grace", "user_id": FORGERY})
        cleo.put("forger", key, 1, **texts)
    for command in (
        ("replay", "forger"),
        ("replay", "forger", "--verbose"),
        ("replay", "forger", "--step"),
        ("history", "forger", key),
        ("explain", "forger", key),
        ("blame", "forger"),
    ):
        text = ctl(*command)
        assert set(re.findall(r"login=(\w+)", text)) == {"cleo"}, text
        assert "\ncommit_ts 999" not in text


def test_the_erasure_log_names_who_erased(secure, ctl):
    with secure.client() as admin:
        admin.put("customer", "name", "Ada")
        admin.erase("customer", key="name", actor="grace")
    (erasure,) = json.loads(ctl("erasures").splitlines()[0])["erasures"]
    assert (erasure["login"], erasure["actor"]) == ("admin", "grace")
