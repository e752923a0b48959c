"""Reads recorded by `observe`, with retries and retention."""

import pytest
from msgspec import structs
from statehouse_server.core import codec
from statehouse_server.core.model import Event, Observation, Provenance
from statehouse_server.core.system_records import Label, Rule

from tests.oracle.stores import InMemory
from tests.oracle.writing import attach, system_operation, write
from tests.unit.storage.timed_history import History


@pytest.fixture
def history(tmp_path):
    store = InMemory(tmp_path)
    yield History(store)
    store.close()


def with_observation(encoded, version, read_at):
    provenance = Provenance((Observation("default", "a", "limit", version, read_at),))
    submission = structs.replace(codec.decode_submission(encoded), provenance=provenance)
    return codec.encode_submission(submission)


def test_a_retry_matches_although_the_leader_kept_other_observations(history):
    without_provenance = history.writer.submit(write("k"))
    assert history.store.commit(without_provenance) == history.store.commit(
        with_observation(without_provenance, 0, 0)
    )


def test_an_attach_in_another_namespace_does_not_hide_a_writer(history):
    history.commit(write("k"), write("k", namespace="own"))
    written_at = history.commit(write("k", b"2"), attach("k", b"1", b"note", namespace="own"))
    with history.view() as view:
        (blame,) = filter(None, view.blame("default", "a"))
    assert blame.last.record.commit_ts == written_at


def test_readers_of_a_trimmed_version_are_found_by_its_number(history):
    history.commit(system_operation(Rule("a", "", versions=1)))
    readers = {}
    for version in (1, 2, 3, 4):
        written_at = history.commit(write("limit"))
        decision = history.writer.submit(write(f"decision-{version}", agent="clerk"))
        history.store.commit(with_observation(decision, version, written_at), at_us=history.now_us)
        readers[version] = written_at + 1
    history.trim()
    with history.view() as view:
        for version, commit_ts in readers.items():
            *events, end = filter(None, view.impact("default", "a", "limit", version))
            assert [event.commit_ts for event in events if isinstance(event, Event)] == [commit_ts]
            assert end.trimmed == (version < 4)


def read(history, version, written_at):
    decision = history.writer.submit(write(f"decision-{version}", agent="clerk"))
    history.store.commit(with_observation(decision, version, written_at), at_us=history.now_us)


def write_and_keep_the_event(history, operation):
    """The commit also writes to an agent without a rule, so retention does not compact it."""
    return history.commit(operation, write("log", agent="clerk"))


def impact(history, version):
    """Returns the versions that the readers read, and whether some may be missing."""
    with history.view() as view:
        *events, end = filter(None, view.impact("default", "a", "limit", version))
    return [event.context.reads[0].version for event in events], end.trimmed


def test_an_attach_to_a_trimmed_version_may_have_more_readers(history):
    history.commit(system_operation(Rule("a", "", versions=1)))
    for version, operation in enumerate([write("limit", b"1"), attach("limit", b"1", b"x")], 1):
        read(history, version, write_and_keep_the_event(history, operation))
    assert impact(history, 2) == ([1, 2], False)
    history.trim()
    assert impact(history, 2) == ([2], True)


@pytest.mark.parametrize("read_version", [2, 3])
def test_a_trimmed_version_between_attaches_may_hide_readers(history, read_version):
    history.commit(system_operation(Rule("a", "", versions=1)))
    history.commit(system_operation(Label("kept", history.commit(write("limit", b"1")))))
    for version in (2, 3):
        written_at = write_and_keep_the_event(history, attach("limit", b"1", b"%d" % version))
        if version == read_version:
            read(history, version, written_at)
    assert impact(history, 1) == ([read_version], False)
    history.trim()
    assert impact(history, 1) == ([], True)


def test_trimmed_versions_of_an_unrelated_agent_hide_no_readers(history):
    history.commit(system_operation(Rule("b", "", versions=1)))
    history.commit(write("limit"))
    written_at = write_and_keep_the_event(history, write("limit", agent="b"))
    provenance = Provenance((Observation("default", "b", "limit", 1, written_at),))
    decision = codec.decode_submission(history.writer.submit(write("decision", agent="clerk")))
    decision = structs.replace(decision, provenance=provenance)
    history.store.commit(codec.encode_submission(decision), at_us=history.now_us)
    write_and_keep_the_event(history, write("limit", agent="b"))
    history.trim()
    assert impact(history, 1) == ([], False)
