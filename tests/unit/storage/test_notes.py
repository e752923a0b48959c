"""A commit's note is stored apart, and goes with its writes. See core/notes.py."""

import pytest
from statehouse_server.core import codec, limits, notes
from statehouse_server.core.erasures import done_key
from statehouse_server.core.errors import Reason
from statehouse_server.core.feature_levels import NOTES_LEVEL
from statehouse_server.core.keys import Table, u64
from statehouse_server.core.model import ErasedMetadata, Metadata
from statehouse_server.core.system_records import Cursor, Erasure, Fork, Label, Removal, Rule
from statehouse_server.core.text_queries import TextQuery
from statehouse_server.storage.table_rows import MissingRowError

from tests.oracle import writing
from tests.oracle.stores import InMemory, OnRocksDB
from tests.oracle.writing import delete, entry_body, system_operation, write
from tests.unit.storage.timed_history import History

NOTE = Metadata("ada", "she moved", "run-1", "call-1", (), (("street", "Rua Augusta"),))
ERASED = ErasedMetadata("", "", "run-1", "call-1")
CHATS = (("chat/", False),)


class Notes(History):
    def noted(self, *operations, metadata=NOTE):
        return self.commit(*operations, metadata=metadata)

    def erase(self, agent="a", erasable=None, **selection):
        self.writer.sequence += 1
        transaction = writing.transaction(
            system_operation(Erasure(**selection), agent=agent),
            sequence=self.writer.sequence,
            metadata=Metadata("dpo", "request 4711"),
        )
        submission = writing.submission(transaction, erasable=erasable)
        (result,) = self.store.commit(submission, at_us=self.now_us)
        while self.store.rows.get(Table.ERASURES, done_key(result.commit_ts)) is None:
            self.store.apply(entry_body(at_us=self.now_us, erases=True))
        return result.commit_ts

    def metadata(self, commit_ts):
        with self.view() as view:
            return view.event(commit_ts).metadata

    def fault(self, **scope):
        with self.view() as view:
            *_, result = view.verify(**scope)
        return result.bad_commit_ts, result.fault

    def preview(self, agent="a", erasable=None, **selection):
        with self.view() as view:
            erasure = Erasure(**selection)
            *_, row = view.preview_erasure("default", agent, erasure, lambda _: True, erasable)
        return row.note_count, row.shared_note_count, row.denied_note_count, row.old_note_count

    def has_stored(self, text):
        tables = self.store.tables()
        return any(text in row for table in Table for row in tables[table].values())


@pytest.fixture(params=[InMemory, OnRocksDB])
def history(request, tmp_path):
    store = request.param(tmp_path)
    yield Notes(store)
    store.close()


def test_the_notes_of_writes_and_deletes_go_and_no_hash_changes(history):
    commits = [history.noted(write("home")), history.noted(delete("home"))]
    bystander = history.noted(write("homework"), metadata=Metadata(reason="bob asked"))
    reader = history.commit(
        write("copy", agent="b"),
        preconditions=[writing.version_is("home", 2)],
        metadata=Metadata(reason="only read it"),
    )
    events = dict(history.store.tables()[Table.EVENTS])
    assert [history.metadata(commit_ts) for commit_ts in commits] == [NOTE, NOTE]
    assert history.preview(key="home") == (2, 0, 0, 0)

    erasure = history.erase(key="home")

    assert [history.metadata(commit_ts) for commit_ts in commits] == [ERASED, ERASED]
    assert not any(map(history.has_stored, (b"she moved", b"Rua Augusta", b"ada")))
    assert history.metadata(bystander).reason == "bob asked"
    assert history.metadata(reader).reason == "only read it"
    assert events.items() <= dict(history.store.tables()[Table.EVENTS]).items()
    history.erase()
    assert history.metadata(erasure) == Metadata("dpo", "request 4711")
    assert history.fault() == (0, "")


def test_erasing_an_agent_reaches_forks_labels_and_removals(history):
    history.commit(write("k", agent="parent"))
    commits = [
        history.noted(system_operation(Fork("parent", 1))),
        history.noted(system_operation(Label("start", 1))),
        history.noted(system_operation(Removal())),
    ]
    commits += [history.noted(write(f"k{n}")) for n in range(limits.ERASURE_ROWS_MAX + 2)]
    newer = history.noted(write("k"))
    assert history.preview(before=newer) == (len(commits), 0, 0, 0)
    history.erase(before=newer)
    assert {history.metadata(commit_ts) for commit_ts in commits} == {ERASED}
    assert history.metadata(newer) == NOTE
    assert history.fault() == (0, "")


def test_a_note_goes_only_if_the_eraser_may_erase_all_that_it_wrote(history):
    own = write("k", agent="chat/ada")
    two_chats = history.noted(own, write("k", agent="chat/bob"))
    with_cursor = history.noted(own, system_operation(Cursor("mailer", 1)))
    with_ledger = history.noted(own, write("k", agent="ledger"))
    elsewhere = history.noted(own, write("k", agent="chat/ada", namespace="audited"))
    assert history.preview("chat/ada", CHATS) == (2, 1, 2, 0)

    history.erase("chat/ada", CHATS)
    assert history.metadata(two_chats) == history.metadata(with_cursor) == ERASED
    assert history.metadata(with_ledger) == history.metadata(elsewhere) == NOTE

    assert history.preview("chat/ada") == (1, 1, 1, 0)
    history.erase("chat/ada")
    assert (history.metadata(with_ledger), history.metadata(elsewhere)) == (ERASED, NOTE)
    assert history.fault() == history.fault(namespace="default", agent_id="ledger") == (0, "")


def test_markers_stay_with_what_they_name(history):
    kept = (("statehouse.keep", "reason thread"), ("thread", "t1"))
    metadata = Metadata("ada", "imported", extra=(("reason", "her words"), *kept, ("z", "more")))
    commit_ts = history.noted(write("k"), metadata=metadata)
    only_markers = history.noted(write("k"), metadata=Metadata(reason="imported", extra=kept))
    assert history.metadata(commit_ts) == metadata
    assert history.preview() == (1, 0, 0, 0)
    history.erase()
    assert history.metadata(commit_ts) == ErasedMetadata(reason="imported", extra=kept)
    assert history.metadata(only_markers) == Metadata(reason="imported", extra=kept)


def test_notes_of_earlier_levels_stay_and_are_counted(history, monkeypatch):
    with monkeypatch.context() as patches:
        patches.setattr(writing, "FEATURE_LEVEL", NOTES_LEVEL - 1)
        old = history.noted(write("k"), write("l"))
        history.commit(write("k"))
        history.erase(key="l")
    new = history.noted(write("k"))
    assert history.preview() == history.preview(key="k") == (1, 0, 0, 1)
    history.erase()
    assert (history.metadata(old), history.metadata(new)) == (NOTE, ERASED)
    assert history.fault() == (0, "")


def test_a_fork_masks_an_inherited_note_and_the_parent_keeps_it(history):
    history.noted(write("k"), write("other"))
    history.commit(system_operation(Fork("a", 1), agent="fork"))
    history.erase("fork", key="k")

    def seen_by(agent):
        with history.view() as view:
            event = next(filter(None, view.events("default", agent)))
            [version] = view.versions("default", agent, "k", 1, 1)
            [blame] = filter(None, view.blame("default", agent, "other"))
            [explained] = filter(None, view.explain("default", agent, "other"))
        return {event.metadata, version.metadata, blame.last.metadata, explained.event.metadata}

    assert (seen_by("fork"), seen_by("a")) == ({ERASED}, {NOTE})


def test_a_retry_is_recognized_with_and_without_its_note(history):
    def attempt(metadata):
        transaction = writing.transaction(write("k"), client=2, sequence=1, metadata=metadata)
        return writing.submission(transaction)

    other = Metadata("ada", "another reason", "run-1", "call-1")
    first, repeated, changed = history.store.commit(*map(attempt, (NOTE, NOTE, other)))
    assert (repeated, changed.reason) == (first, Reason.OP_ID_REUSED)
    history.erase()
    repeated, changed = history.store.commit(attempt(NOTE), attempt(Metadata(reason="she moved")))
    assert (repeated, changed.reason) == (first, Reason.OP_ID_REUSED)


@pytest.mark.parametrize("level", [NOTES_LEVEL - 1, NOTES_LEVEL])
def test_a_commit_of_only_skipped_creates_stores_no_note(history, level, monkeypatch):
    def attempt(client, *operations):
        transaction = writing.transaction(*operations, client=client, sequence=1, metadata=NOTE)
        return writing.submission(transaction)

    create = writing.create("k")
    attempts = attempt(2, create), attempt(3, create), attempt(3, create)
    with monkeypatch.context() as patches:
        patches.setattr(writing, "FEATURE_LEVEL", level)
        created, skipped, repeated = history.store.commit(*attempts)
    assert repeated == skipped
    (partly_skipped,) = history.store.commit(attempt(4, create, write("l")))
    assert history.metadata(created.commit_ts) == history.metadata(partly_skipped.commit_ts) == NOTE

    history.erase()
    is_old = level < NOTES_LEVEL
    without_note = Metadata("", "", "run-1", "call-1")
    assert history.metadata(skipped.commit_ts) == (NOTE if is_old else without_note)
    assert history.has_stored(b"she moved") == is_old
    assert history.store.commit(attempt(3, create)) == [skipped]
    assert history.fault() == (0, "")


def test_retention_deletes_a_note_with_its_event(history):
    history.commit(system_operation(Rule("a", versions=1)))
    trimmed = history.noted(write("k"))
    history.noted(write("k"), metadata=Metadata(reason="current"))
    history.trim()
    assert list(history.store.tables()[notes.TABLE]) == [notes.key_of(trimmed + 1)]
    history.erase()
    assert history.fault() == (0, "")


def test_a_search_says_whether_a_note_can_be_erased(history, monkeypatch):
    with monkeypatch.context() as patches:
        patches.setattr(writing, "FEATURE_LEVEL", NOTES_LEVEL - 1)
        history.noted(write("k", agent="chat/old"))
    history.noted(write("k", agent="chat/ada"), delete("l", agent="chat/ada"))
    history.noted(write("k", agent="ledger"))
    history.noted(write("k", agent="chat/run"), metadata=Metadata(reason="r", run_id="she moved"))

    def found(text):
        with history.view() as view:
            reports = view.find_text(
                TextQuery("default", (text,), history=True, commits=True), erasable=CHATS
            )
            matches = [match for report in filter(None, reports) for match in report.matches]
        return {match.agent_id: (match.note, match.written_keys) for match in matches}

    others = {"chat/old": ("old", ()), "ledger": ("denied", ()), "chat/run": (None, ())}
    assert found("she moved") == others | {"chat/ada": ("erasable", ("k", "l"))}
    history.erase("chat/ada")
    assert found("she moved") == others
    assert found("request 4711") == {"chat/ada": ("permanent", ())}


@pytest.mark.parametrize(
    "forgery", ["changed", "removed", "no erasure", "other key", "too early", "no right"]
)
def test_verify_finds_a_forged_note(forgery):
    history = Notes(InMemory(None))
    history.commit(write("k", agent="chat/ada"), write("other", agent="chat/ada"))
    erasures = {"too early": history.erase("chat/ada", key="k"), "no erasure": 1}
    target = history.noted(write("k", agent="chat/ada"), write("k", agent="ledger"))
    erasures["other key"] = history.erase("chat/ada", key="other")
    erasures["no right"] = history.erase("chat/ada", CHATS, key="k")
    assert history.fault() == (0, "")

    rows, key = history.store.tables()[notes.TABLE], notes.key_of(target)
    if forgery == "changed":
        rows[key] = rows[key][: codec.SALT_BYTES] + notes.split(Metadata(reason="forged"))[1]
    elif forgery == "removed":
        del rows[key]
        with pytest.raises(MissingRowError):
            history.metadata(target)
    else:
        rows[key] = u64(erasures[forgery])
    for scope in ({}, {"after": 1}, {"namespace": "default", "agent_id": "ledger"}):
        commit_ts, fault = history.fault(**scope)
        assert commit_ts == target
        assert "note" in fault
