"""A search does not repeat its work for each version of a thread, and still finds every version."""

import base64
from collections import Counter

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from statehouse_server.core import text_matching
from statehouse_server.core.model import Kind
from statehouse_server.core.system_records import Fork
from statehouse_server.core.text_encodings import from_base64
from statehouse_server.core.text_queries import TextQuery
from statehouse_server.core.text_steps import OPAQUE, TEXTS
from statehouse_server.storage.mvcc.records import Records

from tests.helpers.text_encoders import ENCODERS
from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import Writer, delete, entry_body, system_operation, write

MARKER = "quokka lantern"


def put(key, value, agent="a"):
    if value is None:
        return delete(key, agent=agent)
    return write(key, value, agent=agent, kind=Kind.BYTES)


def search(operations, findings=TEXTS):
    """Commits each operation, and returns the commits whose versions have these findings."""
    store, writer = MemoryStore(), Writer()
    for operation in operations:
        store.apply(entry_body(writer.submit(operation)))
    with store.view() as view:
        assert view.commit_ts == len(operations)
        reports = filter(None, view.find_text(TextQuery("default", [MARKER], history=True)))
        matches = [match for report in reports for match in report.matches]
    return sorted(match.commit_ts for match in matches if match.findings & findings)


@pytest.mark.parametrize("encoding", ENCODERS)
def test_every_version_that_repeats_a_text_is_found(encoding):
    first = b"\xacHumanMessage\xa5hello\xc0"
    second = first + ENCODERS[encoding](f"Dear {MARKER}, hello")
    values = [first, second, second, second + first, first]
    assert search([put("chunk/0", value) for value in values]) == [2, 3, 4]


def test_lines_of_base64_are_joined_even_if_each_was_seen_alone():
    first, second, _ = base64.encodebytes(f"{'x' * 50}{MARKER}, hello".encode()).split(b"\n")
    values = [first, second, first + b"\n" + second, second, first]
    assert search([put("k", value) for value in values]) == [3]


def test_the_same_bytes_may_hide_text_under_another_key():
    value = b'{"kind":"own"}\nsome text'
    assert search([put("k", value), put("langgraph/write/k", value)], OPAQUE) == [2]


START, END = b"a quokka ", b"lantern."
WRITES = st.tuples(st.sampled_from("ab"), st.integers(0, 2), st.sampled_from([START, END, None]))


@given(st.lists(WRITES, max_size=16))
@example([("a", 0, START), ("a", 1, END), ("a", 0, END), ("a", 1, END)])
@example([("a", 0, END), ("b", 0, START), ("b", 1, END), ("a", 1, END)])
@example([("a", 0, END), ("a", 1, START), ("a", 2, END), ("a", 1, END)])
def test_a_chunk_continues_what_the_previous_one_had_at_its_commit(writes):
    values, operations, expected = {}, [], []
    for commit_ts, (agent, index, value) in enumerate(writes, start=1):
        operations.append(put(f"chunk/{index}", value, agent))
        values[agent, index] = value
        if value == END and values.get((agent, index - 1)) == START:
            expected.append(commit_ts)
    assert search(operations) == expected


def test_a_forks_chunk_continues_its_parents_until_it_replaces_that():
    operations = [
        put("chunk/0", START),
        system_operation(Fork("a", 1), agent="fork"),
        put("chunk/0", b"other"),
        put("chunk/1", END, "fork"),
        put("chunk/0", b"other", "fork"),
        put("chunk/1", END, "fork"),
        put("chunk/1", END),
    ]
    assert search(operations) == [4]


def test_a_growing_chunk_has_each_id_decoded_once_and_its_predecessor_read_once(monkeypatch):
    decoded, lookups, find = Counter(), [], Records.find

    def counting_decode(run):
        decoded[run] += 1
        return from_base64(run)

    def counting_find(records, prefix, *arguments):
        lookups.append(prefix)
        return find(records, prefix, *arguments)

    monkeypatch.setattr(text_matching, "from_base64", counting_decode)
    monkeypatch.setattr(Records, "find", counting_find)
    ids = [b"call_hKljbLATTs8pQRjhg2Bqu%03d" % number for number in range(6)]
    versions = [put("chunk/1", b" ".join(ids[:count])) for count in range(1, 7)]
    assert search([put("chunk/0", b"hello "), *versions]) == []
    assert [decoded[each] for each in ids] == [1] * 6
    assert sum(b"chunk/0" in prefix for prefix in lookups) == 1
