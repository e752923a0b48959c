"""History names the user who really acted, and privileged acts leave a trace."""

import io
import json
import re
import sys
from datetime import timedelta

import pytest
from statehouse._shared import x509
from statehouse.cli.common import history_file
from statehouse.cli.main import run
from statehouse.models import Attached
from statehouse.models.attributes import ATTRIBUTES_KEY
from statehouse_proto.services import CLUSTER_SERVICE

from statehouse import check_events
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import eventually

FORGERY = "x  login=grace\ncommit 999  login=grace"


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
        assert "\ncommit 999" not in text


def test_the_erasure_log_names_who_erased(secure, ctl):
    with secure.client() as admin:
        admin.put("customer", "name", "Ada")
        admin.erase("customer", key="name", actor="grace")
    erasures = json.loads(ctl("erasures").splitlines()[0])["erasures"]
    (erasure,) = [erasure for erasure in erasures if erasure["agent"] == "customer"]
    assert (erasure["login"], erasure["actor"]) == ("admin", "grace")


def test_a_backup_is_logged_but_a_status_is_not(secure, ctl, tmp_path):
    secure.create_user("olga", roles=["operator", "reader"])
    ctl("backup", "create", tmp_path / "all.backup", user="olga")
    line = "Privileged call method=CopyState user=olga client=ipv4:127.0.0.1:"
    eventually(lambda: line in secure.nodes[0].log.read_text())
    assert "method=Status" not in secure.nodes[0].log.read_text()


def test_refused_certificates_are_logged(secure):
    (node,) = secure.nodes
    for name in ("stranger", "leaver"):
        secure.ca.issue_user(name)
    with secure.client() as admin:
        certificate = secure.credentials("leaver")["certificate"]
        admin.auth.revoke_certificate(x509.serial(certificate.encode()))
    for name in ("stranger", "leaver"):
        secure.call(node, CLUSTER_SERVICE, "Status", user=name)
    eventually(
        lambda: re.search(
            r'user=leaver client=ipv4:\S+ reason="certificate revoked"', node.log.read_text()
        )
    )
    assert (
        len(re.findall(r'user=stranger client=\S+ reason="no such user"', node.log.read_text()))
        == 1
    )


def test_audit_lists_who_changed_retention_rules(secure, ctl):
    secure.create_user("rita", roles=["admin"])
    with secure.client("rita", namespace="ops") as rita:
        rita.retention.set(max_age=timedelta(hours=60))
        rita.retention.delete()
        rita.auth.set_user("last", [])
    *_, created, deleted, last = (" ".join(line.split()) for line in ctl("audit").splitlines())
    assert created.endswith("login=rita retention rule for ops/*/* keeps 60 h")
    assert deleted.endswith("login=rita retention rule for ops/*/* deleted")
    assert "user last" in last


def changes_of(value, path=""):
    """Yield the path of each part of a JSON value, with a copy in which that part is changed."""
    match value:
        case dict():
            yield f"{path}/+login", value | {"login": "grace"}
            for name, part in value.items():
                for place, changed in changes_of(part, f"{path}/{name}"):
                    yield place, value | {name: changed}
        case list():
            if len(value) > 1:
                yield f"{path}/reversed", value[::-1]
                yield f"{path}/repeated", [value[0]] * len(value)
            for index, part in enumerate(value):
                for place, changed in changes_of(part, f"{path}/{index}"):
                    yield place, [*value[:index], changed, *value[index + 1 :]]
        case bool() | None:
            yield path, not value
        case int():
            yield path, value + 1
        case str():
            yield path, ("2" if value[:1] == "1" else "1") + value[1:]


def is_accepted(text):
    try:
        return check_events(history_file.read(io.StringIO(text))[1]).ok
    except history_file.HistoryFileError:
        return False


def test_every_hashed_field_of_a_dump_is_checked(secure, ctl):
    metadata = dict.fromkeys(["actor", "reason", "run_id", "tool_call_id"], "text")
    with secure.client() as admin:
        admin.increment("dumped", "secret")
        admin.set_attributes("dumped", {"owner": "secret"})
        admin.erase("dumped", key="secret")
        admin.erase("dumped", key=ATTRIBUTES_KEY)
        with admin.begin_transaction(**metadata, caused_by=1, extra={"a": "b"}) as tx:
            tx.put("dumped", "json", Attached({"amount": 80000}, b"attachment"))
            tx.put("dumped", "bytes", b"raw")
        admin.delete("dumped", "bytes")
        admin.set_attributes("dumped", {"owner": "ada"})
        admin.labels.set("dumped", "decided")
    text = ctl("dump", "dumped", "--history")
    assert is_accepted(text)
    changes = dict(changes_of([json.loads(line) for line in text.splitlines()]))
    assert {"/1/user", "/0/head/chain_hash"} < changes.keys()
    accepted = {
        re.sub(r"/\d+", "", path)
        for path, rows in changes.items()
        if is_accepted("\n".join(map(json.dumps, rows)))
    }
    # No hash covers these. A head at a later commit is shown as unchecked.
    assert accepted == {"/+login", "/head/+login", "/head/cluster_id", "/head/commit_ts"}
    for old, new in (
        ('"user":', '"user":"grace","user":'),
        ('"user":', '"login":"grace","user":'),
        ('"user":"admin",', ""),
        (r'"ada"(.*?})', r'"bob"\1,"trimmed":true'),
    ):
        assert not is_accepted(re.sub(old, new, text)), new
