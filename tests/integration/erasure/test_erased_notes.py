"""An erasure takes a commit's actor, reason and extra with it, as far as its user may."""

import json
import shutil
from dataclasses import replace

import grpc
import pytest
from statehouse.cli.main import run
from statehouse.models import Grant, Metadata
from statehouse_proto.services import CLUSTER_SERVICE

from statehouse import Statehouse, check_events
from tests.helpers.markers import random_letters
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import eventually
from tests.oracle.combined_checks import texts_in_files

ERASED = Metadata(erased=True)


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    with SecureCluster(tmp_path_factory.mktemp("notes"), nodes=1) as cluster:
        cluster.create_user("support", Grant.on("default/chat/*", "read", "erase"))
        yield cluster


@pytest.fixture
def admin(secure):
    with secure.client() as client:
        yield client


@pytest.fixture
def ctl(secure, capsys):
    def ctl(*arguments, user="admin", exit_code=0):
        options = ["--url", secure.nodes[0].client_address]
        options += ["--credentials", str(secure.directory / f"certs/{user}.toml")]
        code = run([*options, *map(str, arguments)])
        output = "".join(capsys.readouterr())
        assert code == exit_code, output
        return output

    return ctl


def write_both(client, agent, other, reason):
    with client.begin_transaction(reason=reason) as tx:
        tx.put(agent, "message", "refund, please")
        tx.put(other, "balance", 80)


def reasons(client, agent):
    return [event.metadata.reason for event in client.replay(agent)]


def test_a_note_leaves_every_reader_and_the_disk(secure, admin, ctl):
    words = {name: random_letters() for name in ("actor", "reason", "extra")}
    note = words | {"extra": {"question": words["extra"]}}
    admin.put("ada", "home", {"city": "Oslo"}, **note)
    with admin.begin_transaction(reason="copied") as tx:
        tx.put("reader", "home", tx.get("ada", "home"))
    assert next(iter(admin.replay("ada"))).metadata == Metadata(**note)
    assert texts_in_files(secure.directory, set(words.values())) == set(words.values())

    assert "would erase the notes (actor, reason, extra) of 1 commit\n" in ctl(
        "erase", "ada", "--all", "--dry-run"
    )
    assert admin.erase("ada", everything=True, reason="request 4711").note_count == 1

    assert texts_in_files(secure.directory, set(words.values())) == set()
    event, erasure = admin.replay("ada")
    assert (event.metadata, event.login) == (ERASED, "admin")
    assert erasure.metadata.reason == "request 4711"
    assert ERASED in [version.metadata for version in admin.history("ada", "home")]
    assert reasons(admin, "reader") == ["copied"]
    for command in ("replay ada", "history ada home", "explain reader home"):
        assert "(note erased)" in ctl(*command.split())
    assert check_events(admin.replay(everything=True, with_proof=True), complete=True).ok
    ctl("verify")


def test_a_repeated_create_leaves_no_note_behind(secure, admin):
    words = random_letters()
    created = [admin.create("eve", "order/1", 80, reason=words) for _ in range(2)]
    assert created == [True, False]
    admin.erase("eve", everything=True)
    assert texts_in_files(secure.directory, {words}) == set()
    assert check_events(admin.replay(everything=True, with_proof=True), complete=True).ok


def test_a_purge_cannot_be_requested_without_a_login(secure):
    error = secure.call_once(secure.nodes[0], CLUSTER_SERVICE, "Status", purge_through=1)
    assert error.code() == grpc.StatusCode.UNAUTHENTICATED


def test_a_fork_with_only_a_note_of_its_own_is_erased_with_its_parent(admin):
    admin.put("parent", "card", 1, reason="her card")
    admin.fork("parent", "child", reason="her question again")
    erased = admin.erase("parent", everything=True, forks=True, reason="asked")
    assert [fork.note_count for fork in erased.forks] == [1]
    assert set(reasons(admin, "child")) == {"", "asked"}
    assert check_events(admin.replay("child", with_proof=True)).ok


def test_the_proof_of_a_note_that_only_a_fork_has_erased(admin):
    admin.put("source", "card", 1, reason="her card")
    admin.fork("source", "copy")
    admin.erase("copy", key="card")
    events = list(admin.replay("copy", with_proof=True))
    assert (events[0].metadata, events[0].proof.note_salt) == (ERASED, b"")
    assert check_events(events).ok
    assert reasons(admin, "source") == ["her card"]


def test_a_limited_eraser_leaves_other_agents_notes_also_after_a_restore(
    secure, admin, ctl, tmp_path
):
    words = random_letters()
    admin.put("chat/bob", "message", "hello", reason=words)
    write_both(admin, "chat/bob", "ledger", "four-eyes check")
    before_erasure = admin.head().commit_ts
    ctl("backup", tmp_path / "before")

    output = ctl("erase", "chat/bob", "--all", "--reason", "asked", "--yes", user="support")
    assert "not erased: the notes of 1 commit that also wrote another" in output
    assert reasons(admin, "chat/bob") == ["", "four-eyes check", "asked"]
    ctl("backup", tmp_path / "after")
    ctl("erasures", tmp_path / "log")

    for backup, options in (("before", ()), ("after", ("--at", str(before_erasure)))):
        with secure.restored(tmp_path / backup, *options, erased=tmp_path / "log") as node:
            credentials = secure.directory / "certs/admin.toml"
            with Statehouse(node.client_address, credentials=credentials) as copy:
                assert reasons(copy, "chat/bob") == ["", "four-eyes check", "asked"]
                assert check_events(copy.replay("chat/bob", with_proof=True)).ok
            eventually(lambda node=node: not texts_in_files(node.directory, {words}))
        shutil.rmtree(node.directory)


def test_a_history_file_proves_an_erasure_through_another_agent(admin, ctl, tmp_path):
    write_both(admin, "cleo", "loans", "she asked")
    admin.put("loans", "approval", 1, reason="four-eyes check")
    erased = admin.erase("cleo", everything=True)
    assert (erased.note_count, erased.shared_note_count) == (1, 1)
    file, witness = tmp_path / "loans.jsonl", tmp_path / "witness"
    ctl("verify", "--witness", witness, "--new-witness")
    ctl("dump", "loans", "--history", "-o", file)
    assert "1 note that an erasure removed" in ctl("verify", "--file", file, "--witness", witness)

    header, first, second, end = map(json.loads, file.read_text().splitlines())
    stripped = {name: value for name, value in second.items() if name != "note_salt"}
    stripped["metadata"] = {"erased": True}
    invented = first["note_erasure"] | {"previous_hash": "00" * 32}
    for events in (
        (first, second | {"metadata": {"reason": "no check"}}),
        (first, second | {"metadata": {}}),
        (first, stripped),
        (first, stripped | {"note_erasure": first["note_erasure"]}),
        (first | {"metadata": {"erased": True, "reason": "invented"}}, second),
        (first | {"note_erasure": invented}, second),
    ):
        file.write_text("".join(json.dumps(row) + "\n" for row in (header, *events, end)))
        ctl("verify", "--file", file, "--witness", witness, exit_code=1)


def test_a_complete_replay_must_have_the_erasure_that_a_note_names(admin):
    admin.put("dan", "card", 1)
    admin.delete("dan", "card", reason="she is in hospital")
    admin.erase("dan", key="card")
    *earlier, delete, erasure = admin.replay(everything=True, with_proof=True)
    other = replace(delete.proof.note_erasure, previous_hash=bytes(32))
    forged = replace(delete, proof=replace(delete.proof, note_erasure=other))
    assert check_events([*earlier, delete, erasure], complete=True).ok
    assert not check_events([*earlier, forged, erasure], complete=True).ok
    assert not check_events([delete], complete=True).ok
