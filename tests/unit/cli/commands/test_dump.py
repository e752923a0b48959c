"""The `dump` and `load` commands."""

import json
import os
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from statehouse._client.blocking.tooling import Tooling
from statehouse._toolkit.private_files import replacing
from statehouse.cli.commands.dump import BATCH_KEYS_MAX
from statehouse.models import Attached, Ownership

from statehouse import Transaction
from tests.helpers.commits import assert_nothing_written, commits_after
from tests.helpers.waiting import TIMEOUT_S


@pytest.fixture
def sample_data(client, ts):
    client.put("a", "one", {"deep": [1, {"x": None}]})
    client.put("a", "two", 9007199254740993)
    client.put("a", "raw", b"\x00\xff")


def test_dump_maps_each_key_to_its_record(ctl, ts, sample_data):
    dump = json.loads(ctl("dump", "a").out)
    assert list(dump) == ["one", "raw", "two"]
    expected = {"value": 9007199254740993, "version": 1, "commit_ts": ts(2), "served_at": ts(3)}
    assert dump["two"] == expected
    assert dump["raw"]["value_base64"] == "AP8="


def test_dump_to_a_file_reports_the_commit(ctl, ts, sample_data, tmp_path):
    file = tmp_path / "dump.json"
    result = ctl("dump", "a", "-o", file)
    assert (result.code, result.out) == (0, "")
    assert result.err == f"3 keys of a at commit {ts(3)}, in {file}\n"
    assert len(json.loads(file.read_text())) == 3


def test_dump_at_an_earlier_point(ctl, ts, sample_data):
    assert list(json.loads(ctl("dump", "a", "--at", ts(1)).out)) == ["one"]


def test_dump_as_text_has_one_line_per_key(ctl, client, ts, sample_data):
    header, *lines = ctl("dump", "a", "--format", "text").lines
    assert header == f"# agent a, namespace {client.namespace}, commit {ts(3)}"
    assert len(lines) == 3


def test_dump_of_an_unknown_agent_is_an_empty_object(ctl):
    assert ctl("dump", "unknown").out == "{}\n"


def test_dump_does_not_replace_a_pipe_or_symlink(ctl, sample_data, tmp_path):
    os.mkfifo(tmp_path / "pipe")
    with ThreadPoolExecutor() as reader:
        text = reader.submit((tmp_path / "pipe").read_text)
        ctl("dump", "a", "-o", tmp_path / "pipe")
        assert len(json.loads(text.result(TIMEOUT_S))) == 3
    assert (tmp_path / "pipe").is_fifo()
    (tmp_path / "link").symlink_to(tmp_path / "file")
    ctl("dump", "a", "-o", tmp_path / "link")
    assert len(json.loads((tmp_path / "file").read_text())) == 3
    assert (tmp_path / "link").is_symlink()
    assert len(json.loads(ctl("dump", "a", "-o", "-").out)) == 3


def test_failed_dump_keeps_the_old_file(ctl, fail, tmp_path):
    (tmp_path / "dump.json").write_text("old")
    fail(Tooling, "scan_with_ttls", OSError("disk error"))
    result = ctl("dump", "a", "-o", tmp_path / "dump.json")
    assert (result.code, result.err) == (1, "Error: disk error\n")
    assert (tmp_path / "dump.json").read_text() == "old"


@pytest.mark.parametrize("options", [(), ("--format", "text"), ("--history",)], ids=str)
@pytest.mark.parametrize(
    ("erasure", "code"),
    [
        ({"key": "k00"}, 1),
        ({"key": "k39"}, 1),
        ({"everything": True, "remove": True}, 1),
        ({"key": "later"}, 0),
    ],
    ids=["written", "to come", "the agent", "another key"],
)
def test_a_dump_fails_if_one_of_its_values_is_erased_meanwhile(
    ctl, client, tmp_path, monkeypatch, options, erasure, code
):
    with client.begin_transaction() as tx:
        for number in range(40):
            tx.put("a", f"k{number:02}", number)
        tx.put("a", "earlier", "erased before the dump")
    at = tx.commit_ts
    client.erase("a", key="earlier", timeout=0)
    pending = [erasure]

    @contextmanager
    def overtaken(path):
        with replacing(path) as file:

            def write(text):
                file.write(text)
                if "k00" in text and pending:
                    client.put("a", "later", 1)
                    client.delete("a", "k01")
                    client.erase("a", **pending.pop(), timeout=0)

            yield SimpleNamespace(write=write, writelines=lambda lines: write("".join(lines)))

    monkeypatch.setattr("statehouse.cli.commands.dump.replacing", overtaken)
    result = ctl("dump", "a", "--at", at, "-o", tmp_path / "dump", *options)
    assert (result.code, pending) == (code, []), result.err
    assert ("erased during the dump" in result.err) == bool(code)
    assert os.listdir(tmp_path) == ([] if code else ["dump"])


def test_a_dump_fails_if_an_earlier_value_that_it_needs_is_erased(ctl, client, monkeypatch):
    with client.begin_transaction() as tx:
        tx.own("a", Ownership("log", keys=["*"], history=["chunk"], advice="none"))
        tx.put("a", "chunk", "private")
        tx.put("a", "reader", 1)
    replaced_at = client.put("a", "chunk", "new")
    scan = Tooling.scan_with_ttls

    def erase_and_scan(*arguments, **options):
        client.erase("a", key="chunk", before=replaced_at, timeout=0)
        return scan(*arguments, **options)

    monkeypatch.setattr(Tooling, "scan_with_ttls", erase_and_scan)
    result = ctl("dump", "a")
    assert (result.code, "erased during the dump" in result.err) == (1, True)
    with pytest.raises(json.JSONDecodeError):
        json.loads(result.out)


def test_a_dump_of_many_pages_is_one_indented_document(ctl, client):
    values = {f"k{number:03}": {"n": [number, {}, "é\n}"], "x": 1e-7} for number in range(100)}
    with client.begin_transaction() as tx:
        for key, value in values.items():
            tx.put("a", key, value)
    text = ctl("dump", "a").out
    document = json.loads(text)
    assert {key: record["value"] for key, record in document.items()} == values
    assert text == json.dumps(document, indent=2, ensure_ascii=False) + "\n"


@pytest.mark.parametrize("file_format", ["json", "text"])
def test_a_dump_does_not_hold_the_agent_in_memory(ctl, client, tmp_path, file_format):
    for start in range(0, 2400, 200):
        with client.begin_transaction() as tx:
            for number in range(start, start + 200):
                tx.put("a", f"k{number}", "x" * 10_000)
    tracemalloc.start()
    try:
        ctl("dump", "a", "--format", file_format, "-o", tmp_path / "dump")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < (tmp_path / "dump").stat().st_size / 2


def test_load_restores_a_dump(ctl, client, sample_data):
    dump = ctl("dump", "a").out
    assert ctl("load", "b", "-", stdin=dump).out == "wrote 3 keys to b, 0 unchanged\n"
    for key in ("one", "two", "raw"):
        assert client.get("b", key) == client.get("a", key)


def test_load_rejects_an_agent_that_has_keys(ctl, client, ts, sample_data):
    result = ctl("load", "a", "-", stdin='{"new": {"value": 1}}')
    assert (result.code, "--merge" in result.err) == (1, True)
    assert_nothing_written(client, after=ts(3))


def test_merge_writes_only_changed_keys(ctl, client, sample_data):
    dump = '{"two": {"value": 9007199254740993}, "one": {"value": 1.0}, "new": {"value": true}}'
    document = json.loads(ctl("load", "a", "-", "--merge", "-o", "json", stdin=dump).out)
    assert (document["keys"], document["written"]) == (3, 2)
    (event,) = client.replay("a", last=1)
    assert sorted(operation.key for operation in event.operations) == ["new", "one"]
    assert ctl("load", "a", "-", "--merge", stdin=dump).out == "wrote 0 keys to a, 3 unchanged\n"


def test_merge_distinguishes_integers_from_floats(ctl, client):
    ctl("put", "a", "k", 1)
    ctl("load", "a", "-", "--merge", stdin='{"k": {"value": 1.0}}')
    assert repr(client.get("a", "k")) == "1.0"


def test_load_batches_by_key_count(ctl, client, ts):
    dump = {f"k{number}": {"value": number} for number in range(BATCH_KEYS_MAX + 1)}
    document = json.loads(ctl("load", "a", "-", "-o", "json", stdin=json.dumps(dump)).out)
    assert document["commits"] == [ts(1), ts(2)]
    assert [len(event.operations) for event in client.replay("a")] == [BATCH_KEYS_MAX, 1]


def test_load_batches_by_size(ctl, client, ts):
    dump = {f"k{number}": {"value": "x" * 600_000} for number in range(3)}
    assert ctl("load", "a", "-", stdin=json.dumps(dump)).code == 0
    assert len(commits_after(client, ts(0))) == 3


@pytest.mark.parametrize("how", ["removed", "erased", "erased and removed"])
def test_load_fails_if_its_agent_is_removed_or_erased_halfway(ctl, client, monkeypatch, how):
    commit = Transaction.commit

    def commit_and_remove(tx):
        monkeypatch.setattr(Transaction, "commit", commit)
        commit_ts = commit(tx)
        if how == "removed":
            client.remove_agent("a")
        else:
            client.erase("a", everything=True, remove="removed" in how, timeout=0)
        return commit_ts

    monkeypatch.setattr("statehouse.cli.commands.dump.BATCH_KEYS_MAX", 2)
    monkeypatch.setattr(Transaction, "commit", commit_and_remove)
    dump = {f"k{number}": {"value": number} for number in range(4)}
    result = ctl("load", "a", "-", stdin=json.dumps(dump))
    assert (result.code, client.list_keys("a")) == (1, [])
    assert "after 2 of 4 keys, because agent 'a' was removed or" in result.err


def test_interrupted_load_explains_how_to_resume(ctl, fail):
    fail(Transaction, "commit", KeyboardInterrupt())
    result = ctl("load", "a", "-", stdin='{"k": {"value": 1}}')
    assert (result.code, "after 0 of 1 key; use --merge to resume" in result.err) == (130, True)


@pytest.mark.parametrize(
    "text",
    [
        '{"": 1}',
        '{"": {"ownerships": [{}]}}',
        '{"": {"commits": [1]}}',
        "",
        "[1]",
        '{"k": 1}',
        '{"k": {}}',
        '{"k": {"value": 1, "ttl_us": "1"}}',
        '{"k": {"value": 1, "ttl_us": 0}}',
        '{"k": {"value": null, "value_base64": "*"}}',
    ],
)
def test_invalid_dump_is_rejected_before_writing(ctl, client, ts, text):
    result = ctl("load", "a", "-", stdin=text)
    assert (result.code, result.out) == (1, "")
    assert result.err.startswith("Error: ")
    assert_nothing_written(client, after=ts(0))


@pytest.mark.parametrize("value", ["NaN", "[-Infinity]", "1.000000000000000001", '"\\ud800"'])
def test_a_value_that_cannot_be_stored_is_named_before_any_is_written(ctl, client, ts, value):
    earlier = "".join(f'"k{number}": {{"value": 1}},' for number in range(300))
    result = ctl("load", "a", "-", stdin=f'{{{earlier} "price": {{"value": {value}}}}}')
    (message,) = result.err.splitlines()
    assert message.startswith("Error: key 'price' cannot be loaded: ")
    assert_nothing_written(client, after=ts(0))


@pytest.mark.parametrize("command", [("load", "a"), ("verify", "--file")], ids=" ".join)
def test_endless_input_that_is_no_dump_is_refused(ctl, command):
    result = ctl(*command, "/dev/zero")
    assert result.code == 1
    assert "statehousectl dump" in result.err


def test_dump_of_a_later_format_is_rejected_before_writing(ctl, client, ts):
    result = ctl("load", "a", "-", stdin='{"": {"format": 2}, "k": {"value": 1}}')
    assert result.code == 1
    assert "has format 2, but this release reads 1" in result.err
    assert_nothing_written(client, after=ts(0))


def test_load_keeps_large_values_attachments_attributes_and_ownership(ctl, client):
    chat, large = Ownership("chat", ["turn/*"]), os.urandom(1_500_000)
    with client.begin_transaction() as tx:
        tx.put("a", "turn/1", Attached(large, b"vector"))
        tx.own("a", chat)
        # More values than fit, so the node marks the thread.
        tx.update_attributes("a", set={"framework": "own"}, sort_key=7)
        tx.update_attributes("a", add={"tag": [str(n) for n in range(30)]}, sort_key=7)
    client.transact(lambda tx: tx.update_attributes("a", add={"more": list("abc")}, sort_key=7))
    assert ctl("load", "b", "-", stdin=ctl("dump", "a").out).code == 0
    record = client.get_state("b", "turn/1")
    assert (record.value, record.attachment) == (large, b"vector")
    assert client.ownerships.list("b") == [chat]
    copy, original = client.find_agents({"tag": "1"})
    assert (copy.agent_id, copy.attributes, copy.sort_key) == ("b", original.attributes, 7)


def test_load_keeps_ttls(ctl, client):
    client.put("a", "code", 1, ttl=3600)
    client.put("a", "name", 2)
    client.tooling.attach("a", [(client.get_state("a", "code"), b"vector")])
    client.put("b", "code", Attached(1, b"vector"))
    dump = ctl("dump", "a").out
    assert [row.get("ttl_us") for row in json.loads(dump).values()] == [3600 * 10**6, None]
    assert "wrote 2 keys" in ctl("load", "b", "-", "--merge", stdin=dump).out
    assert list(client.touch("b", "code", "name")) == ["code"]
    assert "wrote 0 keys" in ctl("load", "b", "-", "--merge", stdin=dump).out


@pytest.mark.parametrize("interrupted_after", [None, 1, 4])
def test_load_keeps_what_each_key_reads_as_of_its_own_commit(
    ctl, client, monkeypatch, interrupted_after
):
    def commit_a_few(tx, commit=Transaction.commit):
        if len(list(client.replay("b"))) == interrupted_after:
            tx.abort()
            raise KeyboardInterrupt
        return commit(tx)

    def read(agent):
        return {
            row.key: {v.key: v.value for v in client.scan_prefix(agent, "v/", at=row.commit_ts)}
            for row in client.scan_prefix(agent, "step/")
        }

    for step, (key, value) in enumerate(
        [("x", "secret"), ("x", 1), ("y", 2), ("x", None), ("y", "pruned"), ("y", 3)]
    ):
        with client.begin_transaction(run_id=f"run {step}") as tx:
            tx.own("a", Ownership("steps", ["step/*", "v/*"], ["load"], history=["v/"]))
            tx.put("a", f"step/{step}", step)
            tx.delete("a", f"v/{key}") if value is None else tx.put("a", f"v/{key}", value)
    client.erase("a", key="v/x", before=client.get_state("a", "step/1").commit_ts, timeout=0)
    client.delete("a", "step/4")
    dump = ctl("dump", "a").out
    assert ("secret" in dump, "pruned" in dump) == (False, False)
    with monkeypatch.context() as patch:
        patch.setattr(Transaction, "commit", commit_a_few)
        assert ctl("load", "b", "-", stdin=dump).code == (130 if interrupted_after else 0)
    assert ctl("load", "b", "-", "--merge", stdin=dump).code == 0
    assert (read("b"), client.list_keys("b")) == (read("a"), client.list_keys("a"))
    assert len(list(client.replay("b", run_id="run 2"))) == 1
    client.put("c", "other", 1)
    assert "part of its steps" in ctl("load", "c", "-", "--merge", stdin=dump).err


def test_dump_rejects_what_load_would_reject(ctl, client, tmp_path):
    with client.begin_transaction() as tx:
        tx.put("a", "job/1", 1)
        tx.own("a", Ownership("jobs", ["job/*"], allows=[], advice="finish the job"))
    result = ctl("dump", "a", "-o", tmp_path / "dump.json")
    assert (result.code, "finish the job" in result.err) == (1, True)
    assert not (tmp_path / "dump.json").exists()
