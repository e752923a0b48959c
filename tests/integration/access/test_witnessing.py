"""On three nodes with TLS, a witness catches a forger with root, and is quiet otherwise."""

import json
import os
import re
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path
from threading import Event

import msgspec
import pytest
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.cli.main import run
from statehouse.errors import UnverifiableError
from statehouse.forgetting import forget
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse_proto import routing
from statehouse_proto.services import CLUSTER_SERVICE
from statehouse_server.core import codec, keys
from statehouse_server.core.apply.retention import watermarks
from statehouse_server.core.keys import Table, u64
from statehouse_server.core.model import EventBody
from statehouse_server.storage.database import Database
from statehouse_server.storage.files.directory import database_in_use

from tests.helpers import markdown, members
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import TIMEOUT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

GUIDE = Path(__file__).parents[3] / "docs/auditing.md"
A_DAY_LATER = "import time\nreal = time.time_ns\ntime.time_ns = lambda: real() + 86_400 * 10**9\n"


@pytest.fixture
def secure(tmp_path, monkeypatch):
    with SecureCluster(tmp_path) as cluster:
        monkeypatch.setenv("STATEHOUSE_URL", ",".join(n.client_address for n in cluster.nodes))
        monkeypatch.setenv("STATEHOUSE_CREDENTIALS", str(tmp_path / "certs/admin.toml"))
        monkeypatch.chdir(tmp_path)
        yield cluster


@pytest.fixture
def witness(capsys):
    def witness(*options):
        capsys.readouterr()
        code = run(["verify", "--witness", "witness", "-o", "json", *options])
        out, err = capsys.readouterr()
        assert out, err
        document = json.loads(out)
        assert all(node["ok"] for node in document["nodes"]), err
        assert (code == 0) == document["ok"] == document["witness"]["appended"]
        return document["witness"]

    return witness


def stop(secure):
    for node in secure.nodes:
        node.signal(signal.SIGTERM)
    assert all(node.wait_for_exit(TIMEOUT_S) for node in secure.nodes)


def start(secure):
    def counts():
        return [node.log.read_text().count("now=serving") for node in secure.nodes]

    expected = [count + 1 for count in counts()]
    for node in secure.nodes:
        secure.start(node)
    eventually(lambda: counts() == expected)


def restart_a_day_later(secure, tmp_path, monkeypatch):
    stop(secure)
    (tmp_path / "clock").mkdir()
    (tmp_path / "clock/sitecustomize.py").write_text(A_DAY_LATER)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "clock"), prepend=os.pathsep)
    start(secure)


def chat(client):
    builder = StateGraph(MessagesState).add_node("bot", lambda _: {}).add_edge(START, "bot")
    graph = builder.compile(checkpointer=StatehouseSaver(client, head_file="head.json"))
    return graph.invoke(
        {"messages": ["hello"]}, {"configurable": {"thread_id": "t", "user_id": "ada"}}
    )["messages"]


@pytest.fixture
def loan(secure, witness, tmp_path, monkeypatch):
    """The commit of a witnessed approval. The two after it are trimmed, in another namespace."""
    with secure.client() as admin:
        chat(admin)
        operations = admin.with_options(namespace="ops")
        operations.retention.set(versions=1)
        commit_ts = admin.put("loan", "approval", {"amount": 80000})
        heads = [admin.head(operations.put("worker", "heartbeat", beat)) for beat in range(3)]
    Path("head.json").write_text(json.dumps(heads[0].to_dict()))
    assert witness("--keep", "default", "--new-witness")["created"]
    restart_a_day_later(secure, tmp_path, monkeypatch)
    with secure.client() as admin:
        admin.put("clock", "first", 1)
        eventually(lambda: list(admin.integrity.verify())[-1].trimmed == 2)
        admin.put("clock", "second", 1)
        secure.wait_for_all_nodes(admin)
    return commit_ts


def forge(node, commit_ts, *, amount=80000, user="admin", shift_us=0):
    """Rewrite the approval on a stopped node, and point the next trimmed range at the result."""
    database = Database(database_in_use(node.data / "state"))
    previous, row, gap = (database.get(Table.EVENTS, u64(commit_ts + n)) for n in (-1, 0, 2))
    event = codec.decode_event(row)
    (write,), time_us = event.operations, event.committed_at_us + shift_us
    latest = keys.latest_key(write.namespace, write.agent_id, write.key)
    record = keys.record_key(latest, commit_ts, write.version)
    stored = database.get(Table.RECORDS, record)[codec.RECORD_HEADER_BYTES :]
    content = stored[: stored.rindex(b":") + 1] + b"%d}" % amount
    fields = msgspec.msgpack.decode(row[33:].replace(write.digest, sha256(content).digest()))
    for name, value in (("user", user), ("committed_at_us", time_us)):
        fields[EventBody.__struct_fields__.index(name)] = value
    body = row[32:33] + msgspec.msgpack.encode(fields)
    forged_hash = codec.event_hash(previous[:32], body)
    gap = watermarks.decode_compacted_range(u64(commit_ts + 2), gap)
    gap = gap._replace(previous_hash=forged_hash)
    puts = [
        (Table.RECORDS, record, codec.encode_record_header(write.kind, time_us) + content),
        (Table.LATEST, latest, codec.encode_latest(write.version, commit_ts, write.kind, time_us)),
        (Table.EVENTS, u64(commit_ts), forged_hash + body),
        (Table.EVENTS, u64(gap.last), watermarks.encode_compacted_range(gap)),
    ]
    database.write([], [(Table.TIMES, u64(event.committed_at_us))])
    database.write([*puts, (Table.TIMES, u64(time_us), u64(commit_ts))], [])
    database.sync()
    database.release()


def pass_off_as_trimmed(node, commit_ts):
    """Remove the second commit of an agent with one key from a stopped node."""
    database = Database(database_in_use(node.data / "state"))
    previous, row = (database.get(Table.EVENTS, u64(commit_ts + n)) for n in (-1, 0))
    event, first = codec.decode_event(row), codec.decode_event(previous)
    (write,) = event.operations
    agent = keys.agent_key(write.namespace, write.agent_id)
    latest = agent + keys.terminated(write.key)
    gap = watermarks.CompactedRange(
        row[:32], commit_ts, commit_ts, event.committed_at_us, previous[:32]
    )
    watermark = watermarks.watermark_of(database, watermarks.EVERYTHING)._replace(events=commit_ts)
    puts = [
        (Table.EVENTS, u64(commit_ts), watermarks.encode_compacted_range(gap)),
        (Table.TRIMMED, watermarks.EVERYTHING, watermarks.encode_watermark(watermark)),
        (Table.LATEST, latest, codec.encode_latest(1, commit_ts - 1, 1, first.committed_at_us)),
        (Table.LATEST, agent, codec.encode_latest(1, commit_ts - 1, 0, first.committed_at_us)),
    ]
    record = keys.record_key(latest, commit_ts, write.version)
    database.write(puts, [(Table.RECORDS, record), (Table.AGENT_EVENTS, agent + u64(commit_ts))])
    database.sync()
    database.release()


def test_a_kept_commit_cannot_be_passed_off_as_trimmed(secure, witness):
    with secure.client() as admin:
        admin.with_options(namespace="chats").retention.set(versions=1)
        loans = admin.with_options(namespace="loans")
        loans.put("loan", "approval", "granted")
        withdrawal = loans.put("loan", "approval", "withdrawn")
        admin.put("clock", "tick", 1)
        secure.wait_for_all_nodes(admin)
    assert not witness("--keep", "loans", "--new-witness")["cannot_vouch"]
    shutil.copy("witness", "without-keep")
    for nodes in (secure.nodes[-1:], secure.nodes[:-1]):
        stop(secure)
        for node in nodes:
            pass_off_as_trimmed(node, withdrawal)
        start(secure)
        fault = witness()["fault"]
        assert fault.startswith(nodes[0].name)
        assert "the kept namespace 'loans' has lost 1 of its commits" in fault
    result = witness("--witness", "without-keep")
    assert result["appended"]
    assert result["cannot_vouch"]


def test_what_a_rule_has_trimmed_is_noticed_after_the_rule_is_deleted(
    secure, witness, tmp_path, monkeypatch, capsys
):
    faults = {
        "commit": "has lost 1 of its commits",
        "value": "was trimmed since the last run",
        "unseen": "was trimmed since the last run",
    }
    with secure.client() as admin:
        clients = {name: admin.with_options(namespace=name) for name in faults}
        for name, client in clients.items():
            client.put("loan", "application", 1)
            with client.begin_transaction() as tx:
                tx.put("loan", "other" if name == "unseen" else "approval", 1)
                if name == "value":
                    tx.put("loan", "stays", 1)
            assert witness("--witness", name, "--keep", name, "--new-witness")["created"]
        clients["unseen"].put("loan", "approval", 1)
        for client in clients.values():
            client.put("loan", "approval", 2)
            client.retention.set(versions=1)
    restart_a_day_later(secure, tmp_path, monkeypatch)
    with secure.client() as admin:
        admin.put("clock", "tick", 1)
        eventually(lambda: list(admin.integrity.verify())[-1].trimmed == 2)
        for name, fault in faults.items():
            admin.with_options(namespace=name).retention.delete()
            assert fault in witness("--witness", name)["fault"]

    # What was trimmed before a namespace was kept raises no alarm, and is not vouched for.
    assert run(["verify", "--witness", "witness", "--new-witness"]) == 0
    assert "cannot vouch for the trimmed commits" in capsys.readouterr().out
    assert witness("--keep", "value", "--keep", "commit", "--new-witness")["cannot_vouch"]
    result = witness()
    assert (result["appended"], result["cannot_vouch"]) == (True, False)


def test_forgeries_behind_a_trimmed_range_are_caught(secure, loan, witness):
    saved = Path("witness").read_bytes()
    # Each forgery undoes the one before it.
    for nodes, change in (
        (secure.nodes[-1:], {"amount": 8000}),
        (secure.nodes, {"amount": 8000}),
        (secure.nodes, {"user": "bot"}),
        (secure.nodes, {"shift_us": -1}),
    ):
        stop(secure)
        for node in nodes:
            forge(node, loan, **change)
        start(secure)
        result = witness()
        assert result["bad_commit_ts"] == loan, change
        assert result["fault"].startswith(nodes[0].name)
        assert Path("witness").read_bytes() == saved
        if nodes == secure.nodes:
            assert run(["dump", "loan", "--history", "-o", "loan.jsonl"]) == 0
            assert run(["verify", "--file", "loan.jsonl"]) == 0
            assert run(["verify", "--file", "loan.jsonl", "--witness", "witness"]) == 1


def test_an_honest_cluster_raises_no_alarm(secure, loan, witness, capsys):
    result = witness()
    assert (result["matched"], result["trimmed"], result["new"]) == (loan + 1, 2, 2)
    with secure.client() as admin:
        head = admin.head()
        assert admin.get("clock", "first", verified=head) == 1
        with pytest.raises(UnverifiableError, match="--witness"):
            admin.get("loan", "approval", verified=head)
        with pytest.raises(UnverifiableError, match="--witness"):
            admin.integrity.verify_consistency(head)
        # First with a trimmed head in the file, then with one on the other side of the range.
        assert [len(chat(admin)), len(chat(admin))] == [2, 3]

        admin.erase("loan", key="approval")
        ((erasure,),) = [kept["erasures"] for kept in witness()["kept"]]
        assert (erasure["agent_id"], erasure["login"]) == ("loan", "admin")
        forget(admin, metadata={"user_id": "ada"}, reason="asked")
        assert [kept["erasures"][0]["agent_id"] for kept in witness()["kept"]] == ["t"]

        is_done = Event()

        def rotate_leaders():
            while not is_done.is_set():
                members.transfer_leadership(admin)
                admin.append("clock", "ticks/", 1)

        with ThreadPoolExecutor() as pool:
            rotation = pool.submit(rotate_leaders)
            try:
                assert all(witness()["appended"] for _ in range(3))
            finally:
                is_done.set()
            rotation.result()

        secure.join()
        members.remove(admin, secure.nodes[0].name)
        url = secure.nodes[-1].client_address
        # `verify` checks the members that this node knows, and the removal needed only a majority.
        eventually(lambda: len(admin.cluster.status(url).members) == len(secure.nodes) - 1)
    assert witness("--url", url)["appended"]
    logs = "".join(node.log.read_text() for node in secure.nodes)
    for method in ("Initialize", "TransferLeadership", "AddMember", "RemoveMember"):
        assert f"Privileged call method={method} user=admin client=ipv4:127.0.0.1:" in logs

    assert run(["backup", "create", "all.backup", "--url", url]) == 0
    with secure.restored(Path("all.backup").absolute()) as node:
        assert witness("--url", node.client_address)["appended"]
        run(["cluster", "status", "--url", node.client_address])
        assert f"Restored or recovered from cluster {head.cluster_id}" in capsys.readouterr().out
    shutil.rmtree("restored")
    with secure.restored(Path("all.backup").absolute(), "--at", str(head.commit_ts)) as node:
        result = witness("--url", node.client_address)
    assert result["bad_commit_ts"] == head.commit_ts + 1
    assert f"claims a restore or recovery at commit {head.commit_ts}." in result["fault"]


def test_a_leader_whose_clock_is_behind_raises_no_alarm(secure, loan, witness):
    assert witness()["appended"]
    stop(secure)
    Path("clock/sitecustomize.py").write_text("")
    start(secure)
    with secure.client() as admin:
        for tick in range(3):
            admin.put("clock", "yesterday", tick)
            assert witness()["new"] == 1


def test_a_node_that_forwards_a_privileged_call_logs_its_client(secure):
    first, second, _ = secure.nodes
    token = "authorization", f"Bearer {secure.credentials()['token']}"
    route = routing.HEADER, routing.MEMBER + second.client_address
    secure.call(first, CLUSTER_SERVICE, "RecordBackup", token, route)
    line = rf"method=RecordBackup user=admin client=\S+ forwarded_to={second.name}"
    eventually(lambda: re.search(line, first.log.read_text()))


@pytest.mark.usefixtures("commands")
def test_the_auditing_guide(secure, tmp_path, monkeypatch):
    page = markdown.snippets("docs/auditing.md", GUIDE.read_text("utf-8"))
    executed = markdown.run(page, directory=tmp_path, environment=os.environ, replacements={})
    assert executed == len(page)
