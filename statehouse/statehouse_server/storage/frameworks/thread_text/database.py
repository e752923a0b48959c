"""Keeps the extracted text of threads in a RocksDB database of its own, beside the history's.

    agent               -> its newest `Page`
    agent, number       -> an earlier page
    0xfe, agent         -> nothing, while text that was dropped waits to be extracted again
    0xff                -> the `_Progress`

It is a cache. No snapshot or backup contains it, and writes are not synced. If it fails, or does
not fit the history, it is deleted and built again; only searches are slower meanwhile.

An extraction takes many steps, between which its values may be erased or trimmed. So it first
*claims* its agent, and can save only while it has that claim. `drop` revokes it.
A later extraction takes the claim over, except that a search never takes the background job's:
the search may give up, and the job does not return to a thread until that is written again.
"""

import shutil
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from threading import RLock
from typing import Final

from msgspec import MsgspecError, Struct, msgpack

from statehouse_server.core.apply.retention import watermarks
from statehouse_server.core.codec import HASH_BYTES, Head
from statehouse_server.core.keys import Table, u64
from statehouse_server.storage import compaction
from statehouse_server.storage.compaction import CompactionError, KeyRange
from statehouse_server.storage.database import Database
from statehouse_server.storage.gaps import has_gap
from statehouse_server.storage.manifest import manifest_is_complete
from statehouse_server.storage.table_rows import Row, Rows, StoreFailedError, StoreOpenError

_FORMAT: Final = 2
"""Raise this whenever the extraction or the folding changes. Each node then builds anew."""
_TABLE: Final = Table.META
_DROPPED: Final = b"\xfe"
_PROGRESS: Final = b"\xff"
_PENDING_FLUSHES_MAX: Final = 2
_FAILURES: Final = (StoreFailedError, StoreOpenError, CompactionError, MsgspecError, OSError)


class Page(Struct, array_like=True, gc=False):
    """Consecutive lines of the text that one agent has written itself."""

    series: bytes = b""
    """Random, and the same in all pages since the agent's text was last dropped."""
    number: int = 0
    through: int = 0
    """This page and the earlier ones have all text up to this commit_ts."""
    read_at: int = 0
    """The latest commit_ts when the text was read. A later erasure makes the pages invalid."""
    text: bytes = b""
    """The lines, each followed by a line break."""
    origins: bytes = b""
    """For each line, the commit and the operation that first wrote it."""


@dataclass(frozen=True, eq=False)
class Claim:
    """One extraction's right to save the pages of an agent."""

    is_background: bool


class _Progress(Struct):
    format: int
    followed_through: int = 0
    commit_ts: int = 0
    """The latest commit that any row reflects, whose hash is `chain_hash`."""
    chain_hash: bytes = b""
    trimmed_rows: int = 0
    """`Sweep.removed` after the last trim step whose agents were dropped."""


_decode_page = msgpack.Decoder(Page).decode


class TextDatabase:
    """The derived text of one history database. Thread-safe, and created by its first write."""

    def __init__(self, path: Path, history: Rows, reserve_bytes: int) -> None:
        self.path = path
        self.problem = ""
        """Why it was deleted. Nothing is saved until this has been reported and cleared."""
        self._reserve_bytes = reserve_bytes
        self._lock = RLock()
        self._database: Database | None = None
        self._is_closed = False
        self._claims: dict[bytes, Claim] = {}
        self._hidden: frozenset[bytes] = frozenset()
        self._may_have_dropped = True
        """Saves an idle node from stepping over the deleted rows of `dropped_agents`."""
        self._progress = _Progress(_FORMAT)
        with self._discarding_on_failure():
            self._progress.trimmed_rows = watermarks.sweep_of(history).removed
            if path.exists():
                self._open(history)

    def _open(self, history: Rows) -> None:
        if not manifest_is_complete(self.path):
            raise StoreOpenError("its list of files is incomplete")
        if has_gap(self.path):
            raise StoreOpenError("its write-ahead log has a gap")
        self._database = self._open_files(create=False)
        stored = msgpack.decode(self._database.get(_TABLE, _PROGRESS) or b"", type=_Progress)
        if stored.format != _FORMAT:
            raise StoreOpenError("another release wrote it")
        # After a power failure, either database may have lost its last writes.
        if stored.trimmed_rows != self._progress.trimmed_rows or not _has_commit(history, stored):
            raise StoreOpenError("it does not match the history")
        self._progress = stored

    def _open_files(self, *, create: bool) -> Database:
        # The event loop writes to it, and must not wait. `can_save` holds new text back instead.
        return Database(
            self.path,
            create=create,
            tables=[_TABLE],
            reserve_bytes=self._reserve_bytes,
            may_stall=False,
        )

    def close(self) -> None:
        """Closes it for good. Views that are still open then read the history."""
        with self._lock:
            database, self._database, self._is_closed = self._database, None, True
            if database is not None:
                database.release()

    def delete(self) -> None:
        """Closes it for good, and removes its files."""
        with self._lock:
            self._is_closed = True
            self._discard()

    # -- Pages

    def page(self, agent: bytes, number: int | None = None) -> Page | None:
        """Returns an earlier page of an agent, or by default its newest."""
        with self._lock:
            return None if agent in self._hidden else self._stored_page(agent, number)

    def _stored_page(self, agent: bytes, number: int | None = None) -> Page | None:
        key = agent if number is None else agent + u64(number)
        with self._lock:
            try:
                row = self._database and self._database.get(_TABLE, key)
                return _decode_page(row) if row else None
            except _FAILURES as error:
                self._fail(error)
                return None

    @contextmanager
    def claimed(self, agent: bytes, *, is_background: bool = False) -> Iterator[Claim]:
        """Asks for the right to save an agent's pages. Read them and its values afterwards.

        If the background job keeps that right, `save` ignores the returned claim.
        """
        claim = Claim(is_background)
        with self._lock:
            holder = self._claims.get(agent)
            if is_background or holder is None or not holder.is_background:
                self._claims[agent] = claim
        try:
            yield claim
        finally:
            with self._lock:
                if self._claims.get(agent) is claim:
                    del self._claims[agent]

    def save(self, agent: bytes, claim: Claim, pages: Sequence[Page], head: Head) -> None:
        """Stores pages, the newest last, unless the claim has ended. A failure ends it."""
        *earlier, newest = pages
        rows = [(agent + u64(page.number), msgpack.encode(page)) for page in earlier]
        rows.append((agent, msgpack.encode(newest)))
        with self._lock:
            if self._claims.get(agent) is not claim:
                return
            if agent in self._hidden or not self._add(rows, head):
                self._claims.pop(agent, None)

    # -- Following the history

    @property
    def followed_through(self) -> int:
        """The background extraction has handled the commits up to this one."""
        return self._progress.followed_through

    def can_save(self) -> bool:
        """Whether it takes more text. It never uses the disk space that the history reserves."""
        is_being_removed = self._database is None and self.path.exists()
        if self._is_closed or self.problem or is_being_removed:
            return False
        with self._lock:
            if self._database and self._database.pending_flushes() >= _PENDING_FLUSHES_MAX:
                return False
        return shutil.disk_usage(self.path.parent).free >= self._reserve_bytes

    def mark_followed(self, commit_ts: int, head: Head) -> None:
        with self._lock:
            if self.can_save():
                self._progress.followed_through = commit_ts
                self._add([], head)

    def dropped_agents(self, count: int) -> list[bytes]:
        """Returns some of the agents whose text waits to be extracted again."""
        with self._lock, self._discarding_on_failure():
            if self._database is not None and self._may_have_dropped:
                rows = list(islice(self._database.forward(_TABLE, _DROPPED, _DROPPED), count))
                self._may_have_dropped = bool(rows)
                return [key.removeprefix(_DROPPED) for key, _ in rows]
        return []

    def mark_extracted(self, agent: bytes) -> None:
        """Removes an agent from `dropped_agents`."""
        with self._lock, self._discarding_on_failure():
            self._write([], [_DROPPED + agent])

    # -- Erasure and retention

    def drop(self, agents: Iterable[bytes]) -> None:
        """Deletes the text of agents. Call it after some of their values have left the history."""
        for agent in agents:
            with self._lock, self._discarding_on_failure():
                was_claimed = self._claims.pop(agent, None) is not None
                newest = self._stored_page(agent)
                if newest is not None or was_claimed:
                    numbers = range(newest.number if newest else 0)
                    keys = [agent, *(agent + u64(number) for number in numbers)]
                    self._write([(_DROPPED + agent, b"")], keys)
                    self._may_have_dropped = True

    @contextmanager
    def hiding(self, agents: Iterable[bytes]) -> Iterator[None]:
        """Neither returns nor saves these agents' pages, so that searches read their history.

        A trim step writes to the history first and calls `drop_trimmed` afterwards. In between, a
        search must not find a text that another read has already found to be trimmed.
        """
        with self._lock:
            self._hidden = frozenset(agents)
        try:
            yield
        finally:
            self._hidden = frozenset()

    def drop_trimmed(self, agents: Iterable[bytes], sweep: watermarks.Sweep) -> None:
        """Like `drop`, after a trim step."""
        self.drop(agents)
        with self._lock, self._discarding_on_failure():
            if sweep.removed != self._progress.trimmed_rows:
                self._progress.trimmed_rows = sweep.removed
                self._write([], [])

    def compact(self, agents: Iterable[bytes] | None = None) -> set[Path]:
        """Removes the dropped text of some agents, by default of all, from the table files. Slow.

        Returns the files that may contain it as long as they are in `replaced_files`.
        """
        files = {self.path}
        with self._retained() as database:
            if database is not None:
                ranges = None if agents is None else map(KeyRange.of_prefix, sorted(agents))
                files.update(database.wal_files())
                compaction.flush(database)
                compaction.compact(database, _TABLE, ranges)
                files.update(database.obsolete_files())
        return files

    def replaced_files(self) -> set[Path]:
        """Returns the logs and obsolete tables, or the whole directory if that is not in use."""
        with self._retained() as database:
            if database is not None:
                database.purge_obsolete_files()
                return database.obsolete_files() | set(database.wal_files())
        return {self.path} if self.path.exists() else set()

    # -- The database

    def _add(self, rows: list[Row], head: Head) -> bool:
        """Writes what was derived from the history up to `head`. Returns whether it did."""
        with self._discarding_on_failure():
            if not self.can_save():
                return False
            self._database = self._database or self._open_files(create=True)
            if head.commit_ts > self._progress.commit_ts:
                self._progress.commit_ts = head.commit_ts
                self._progress.chain_hash = head.chain_hash
            self._write(rows, [])
        return self._database is not None

    def _write(self, rows: list[Row], deleted: list[bytes]) -> None:
        if self._database is not None:
            puts = [(_TABLE, *row) for row in (*rows, (_PROGRESS, msgpack.encode(self._progress)))]
            self._database.write(puts, [(_TABLE, key) for key in deleted])

    @contextmanager
    def _retained(self) -> Iterator[Database | None]:
        """Keeps the database open for slow work, which must not hold the lock."""
        with self._lock:
            database = self._database
            if database is not None:
                database.retain()
        try:
            with self._discarding_on_failure():
                yield database
        finally:
            if database is not None:
                database.release()

    @contextmanager
    def _discarding_on_failure(self) -> Iterator[None]:
        try:
            yield
        except _FAILURES as error:
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        # The advice in a store's own errors is about the history, which is unharmed.
        self.problem = str(error.__cause__ or error)
        self._discard()

    def _discard(self) -> None:
        with self._lock:
            database, self._database = self._database, None
            self._claims.clear()
            self._progress = _Progress(_FORMAT, trimmed_rows=self._progress.trimmed_rows)
            if database is None:
                self._remove_files()
            else:
                database.on_close(self._remove_files)
                database.release()

    def _remove_files(self) -> None:
        # If the directory remains, no erasure is confirmed; see `replaced_files`.
        shutil.rmtree(self.path, ignore_errors=True)


def _has_commit(history: Rows, progress: _Progress) -> bool:
    row = history.first(Table.EVENTS, u64(progress.commit_ts))
    if row is None:
        return False
    return watermarks.is_compacted_range(row[1]) or row[1][:HASH_BYTES] == progress.chain_hash
