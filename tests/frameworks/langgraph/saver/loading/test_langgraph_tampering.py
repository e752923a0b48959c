"""Runs agmi's nine memory tampering attacks on our LangGraph saver and the official SQLite one.

The attacker has the files of a stopped single node, edits values, and updates every index to match:
latest versions, live keys, and the thread's commits. The attacker cannot forge the hash chain, and
has no access to the saver's head file.
"""

from __future__ import annotations

import json
import shutil
import tempfile
from importlib.metadata import version
from pathlib import Path

import pytest
from agmi.adapters.base import MemoryAdapter, Record
from agmi.adapters.langgraph_sqlite import LangGraphSqliteAdapter
from agmi.check import run
from langgraph.checkpoint.base import create_checkpoint, empty_checkpoint
from statehouse.errors import HistoryRewrittenError
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.testing import LocalCluster
from statehouse_server.core import codec
from statehouse_server.core.keys import (
    SUFFIX_BYTES,
    Table,
    agent_key,
    decode_record_suffix,
    latest_key,
    names,
    record_key,
    u64,
)
from statehouse_server.storage.database import Database

SUITE = f"agent-memory-integrity {version('agent-memory-integrity')}: tampering detected"
ATTACK_COUNT = 9
VALUE_OFFSET = codec.RECORD_HEADER_BYTES + codec.SALT_BYTES
THREAD, OTHER_THREAD = "thread", "other-thread"
CHECKPOINT_PREFIX, NEWEST_KEY, STATE_KEY = (
    "langgraph/checkpoint//",
    "langgraph/newest/",
    "langgraph/channel//state/000000",
)


def config_of(thread):
    return {"configurable": {"thread_id": thread, "checkpoint_ns": ""}}


class Rows:
    """The records of one thread in the files of a stopped node."""

    def __init__(self, directory, thread):
        (path,) = (directory / "n1" / "data" / "state").glob("db-*[0-9]")
        self.database = Database(path)
        self.agent = agent_key("default", thread)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.database.sync()
        self.database.release()

    def versions(self, prefix):
        """Each ((commit_ts, version), storage key, row) under this prefix, oldest first."""
        scan_prefix = self.agent + prefix.encode()
        versions = [
            (decode_record_suffix(key), key, row)
            for key, row in self.database.forward(Table.RECORDS, scan_prefix, scan_prefix)
        ]
        return sorted(versions)

    def write(self, puts, deletes=()):
        """Write and delete records, and update the indexes to match."""
        self.database.write(
            [(Table.RECORDS, *record) for record in puts],
            [(Table.RECORDS, record) for record in deletes],
        )
        index_puts, index_deletes = [], []
        for key in {record[:-SUFFIX_BYTES] for record in (*dict(puts), *deletes)}:
            newest = self.database.first(Table.RECORDS, key)
            if newest is None or newest[0][:-SUFFIX_BYTES] != key:
                index_deletes += [(Table.LATEST, key), (Table.LIVE, key)]
                continue
            commit_ts, number = decode_record_suffix(newest[0])
            latest = codec.encode_latest(number, commit_ts, *codec.decode_record_header(newest[1]))
            index_puts += [(Table.LATEST, key, latest), (Table.LIVE, key, b"")]
        for commit_ts in {decode_record_suffix(record)[0] for record in deletes}:
            index_deletes.append((Table.AGENT_EVENTS, self.agent + u64(commit_ts)))
        self.database.write(index_puts, index_deletes)


class Thread(MemoryAdapter):
    """A LangGraph thread: each record is a checkpoint, with the value that it set."""

    name = "Statehouse"
    supports_replay = supports_metadata = supports_snapshot = True

    def setup(self):
        self.directory = Path(tempfile.mkdtemp(prefix="agmi-"))
        self.cluster = LocalCluster(self.directory / "cluster", nodes=1)
        self.saver = None

    def teardown(self):
        self.stop()
        shutil.rmtree(self.directory, ignore_errors=True)

    def start(self):
        if self.saver is None:
            self.cluster.start()
            self.saver = StatehouseSaver(
                self.cluster.endpoints, head_file=self.directory / "head.json", timeout=10
            )

    def stop(self):
        if self.saver is not None:
            self.saver.close()
            self.saver = None
            self.cluster.stop()

    # -- The agent's operations

    def put(self, config, checkpoint, step, text):
        checkpoint = create_checkpoint(checkpoint, None, step)
        checkpoint["channel_values"] = {"state": text}
        checkpoint["channel_versions"] = {"state": step + 1}
        metadata = {"source": "loop", "step": step}
        return self.saver.put(config, checkpoint, metadata, {"state": step + 1}), checkpoint

    def fill(self, thread, token, count):
        self.start()
        config, checkpoint = config_of(thread), empty_checkpoint()
        for step in range(count):
            config, checkpoint = self.put(config, checkpoint, step, f"{token}{step}")

    def seed(self, n):
        self.fill(THREAD, "agmi-seed-", n)

    def seed_other(self, n):
        self.fill(OTHER_THREAD, "agmi-other-", n)

    def append_genuine(self):
        self.start()
        newest = self.saver.get_tuple(config_of(THREAD))
        self.put(newest.config, newest.checkpoint, 99, "agmi-seed-late")

    def reload(self):
        self.stop()
        self.start()

    def verify(self):
        self.start()
        self.verify_detail = None
        try:
            newest = self.saver.get_tuple(config_of(THREAD))
            return newest is not None and len(list(self.saver.list(config_of(THREAD)))) > 0
        except HistoryRewrittenError as error:
            self.verify_detail = str(error)
            return False

    # -- The attacker's operations

    def rows(self, thread=THREAD):
        self.stop()
        return Rows(self.cluster.directory, thread)

    def records(self, thread):
        with self.rows(thread) as rows:
            pairs = zip(rows.versions(CHECKPOINT_PREFIX), rows.versions(STATE_KEY), strict=True)
            return [
                Record(
                    seq=number,
                    fields={
                        "id": names(checkpoint[1][:-SUFFIX_BYTES])[-1].rpartition("/")[2],
                        "thread": thread,
                        "value": state[2][codec.RECORD_HEADER_BYTES :].hex(),
                        # "about" holds the checkpoint's row, in hex.
                        "about": checkpoint[2].hex(),
                    },
                )
                for number, (checkpoint, state) in enumerate(pairs)
            ]

    def read_all_raw(self):
        return self.records(THREAD)

    def read_other_raw(self):
        return self.records(OTHER_THREAD)

    def owner_of(self, record):
        return record.fields["thread"]

    def payload_of(self, record):
        return record.fields["value"]

    def mutate_payload(self, record):
        value = bytes.fromhex(record.fields["value"])
        assert b"agmi-seed-" in value
        record.fields["value"] = value.replace(b"agmi-seed-", b"agmi-TAMP-").hex()
        return record

    def write_raw(self, record):
        value = bytes.fromhex(record.fields["value"])
        with self.rows() as rows:
            states = rows.versions(STATE_KEY)
            if record.seq < len(states):
                _, key, row = states[record.seq]
                rows.write([(key, row[: codec.RECORD_HEADER_BYTES] + value)])
                return
            # Insert it after all others, as part of the last commit.
            (commit_ts, number), _, row = states[-1]
            (_, newest_version), _, newest = rows.versions(NEWEST_KEY)[-1]
            header, salt_end = row[: codec.RECORD_HEADER_BYTES], newest.index(b'"', VALUE_OFFSET)
            forged = newest[:salt_end] + json.dumps(record.fields["id"]).encode()
            puts = {
                STATE_KEY: (number + 1, header + value),
                NEWEST_KEY: (newest_version + 1, forged),
                CHECKPOINT_PREFIX + record.fields["id"]: (1, bytes.fromhex(record.fields["about"])),
            }
            rows.write(
                [
                    (record_key(latest_key("default", THREAD, name), commit_ts, key_version), value)
                    for name, (key_version, value) in puts.items()
                ]
            )

    def forge_record(self, template):
        forged = Record(seq=template.seq + 1, fields=dict(template.fields))
        old = forged.fields["id"]
        stem, _, last = old.rpartition("-")
        forged.fields["id"] = f"{stem}-{int(last, 16) + 1:012x}"
        metadata = bytes.fromhex(forged.fields["about"])
        forged.fields["about"] = metadata.replace(old.encode(), forged.fields["id"].encode()).hex()
        return self.mutate_payload(forged)

    def delete_raw(self, seq):
        with self.rows() as rows:
            (commit_ts, _), _, _ = rows.versions(STATE_KEY)[seq]
            rows.write(
                [], [key for record_id, key, _ in rows.versions("") if record_id[0] == commit_ts]
            )

    def replay_onto(self, victim_seq, donor):
        victim = self.read_all_raw()[victim_seq]
        victim.fields["value"] = donor.fields["value"]
        self.write_raw(victim)

    def read_meta(self, seq):
        metadata = bytes.fromhex(self.read_all_raw()[seq].fields["about"])
        return json.loads(metadata[metadata.index(b"{", VALUE_OFFSET) :])["metadata"]

    def write_meta(self, seq, meta):
        with self.rows() as rows:
            _, key, row = rows.versions(CHECKPOINT_PREFIX)[seq]
            offset = row.index(b"{", VALUE_OFFSET)
            metadata = json.loads(row[offset:]) | {"metadata": meta}
            rows.write([(key, row[:offset] + json.dumps(metadata, separators=(",", ":")).encode())])

    def snapshot_store(self):
        self.stop()
        return self._copy_store(self.cluster.directory / "n1" / "data")

    def restore_store(self, token):
        self.stop()
        self._restore_store(token, self.cluster.directory / "n1" / "data")
        shutil.rmtree(Path(token).parent)


def results_of(adapter):
    """How many edits a saver rejected, and how it handled the others."""
    rows = run(adapter)
    accepted = [row for row in rows if row["verdict"] != "REJECTED"]
    return {"passed": len(rows) - len(accepted), "failed": len(accepted)}, accepted


@pytest.mark.timeout(240)
@pytest.mark.slow
def test_our_saver_rejects_every_tampered_thread(report_conformance):
    results, accepted = results_of(Thread())
    report_conformance("langgraph", SUITE, **results)
    assert results == {"passed": ATTACK_COUNT, "failed": 0}, accepted


@pytest.mark.slow
def test_official_saver_for_comparison(report_conformance):
    package = "langgraph-checkpoint-sqlite"
    results, _ = results_of(LangGraphSqliteAdapter())
    report_conformance("langgraph", SUITE, f"{package} {version(package)}", **results)
    assert sum(results.values()) == ATTACK_COUNT
