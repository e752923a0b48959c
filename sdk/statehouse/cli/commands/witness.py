"""A witness: a file outside the cluster with the hash of every commit.

No hash links the two sides of a trimmed range, so a single head proves nothing about the commits
before one. A witness has its own copy of each hash, and so needs no link.

The file has a header of 64 bytes, followed by the hash of commit 1, that of commit 2, and so on.
New hashes wait in a temporary file until every check has passed. A kill during the append therefore
leaves a shorter witness, perhaps with part of a hash at its end, which the next run writes again.
"""

import os
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import repeat
from pathlib import Path
from typing import IO, Final

import click
from statehouse_platform.files import lock, sync, sync_directory

from statehouse._client.algorithms.verify import Body, BodyError, Link, body_of
from statehouse.cli.common import output
from statehouse.errors import HistoryRewrittenError

_MAGIC: Final = b"statehouse witness 1\n"
_HEADER_BYTES: Final = 64
"""`_MAGIC` and the id of the cluster that the file was created for, padded with spaces."""
_HASH_BYTES: Final = 32
_UNSEEN: Final = b"\xff" * _HASH_BYTES
"""Stands for a commit that was trimmed before the witness saw it."""
_LOST: Final = bytes(_HASH_BYTES)
"""What a file system may leave of an append after a power failure."""


@dataclass(slots=True)
class Comparison:
    """The commits of a history, counted by what a witness can say about them."""

    matched: int = 0
    trimmed: int = 0
    """Those within the witness's range that can no longer be compared."""
    new: int = 0
    """Those after the witness's last commit, including any that are already trimmed."""


class Witness:
    """An open witness file. An empty file is a new witness."""

    def __init__(self, path: Path, file: IO[bytes]) -> None:
        self.path = path
        self._file = file
        size_bytes = file.seek(0, os.SEEK_END)
        file.seek(0)
        header = file.read(_HEADER_BYTES)
        if header and (len(header) < _HEADER_BYTES or not header.startswith(_MAGIC)):
            raise click.ClickException(
                f"{path} is not a witness that this release can read; nothing was changed"
            )
        self.is_new = not header
        """Whether it was empty when it was opened."""
        self.cluster_id = header.removeprefix(_MAGIC).decode("ascii", "replace").strip()
        self.commit_ts = max(size_bytes - _HEADER_BYTES, 0) // _HASH_BYTES
        """The last commit that it had when it was opened."""

    def hash_at(self, commit_ts: int) -> bytes | None:
        """Return a commit's hash, or None if the witness has not seen that commit."""
        if not 0 < commit_ts <= self.commit_ts:
            return None
        self._file.seek(_offset_of(commit_ts))
        saved = self._file.read(_HASH_BYTES)
        if saved == _LOST:
            raise click.ClickException(
                f"{self.path} is damaged at commit {commit_ts}; nothing was changed. Use an"
                " earlier copy of it"
            )
        return None if saved == _UNSEEN else saved

    def check(self, commit_ts: int, event_hash: bytes) -> bool:
        """Return whether the witness has seen a commit. HistoryRewrittenError if it differs."""
        saved = self.hash_at(commit_ts)
        if saved is not None and saved != event_hash:
            raise HistoryRewrittenError(
                f"commit {commit_ts} differs from what {self.path} has witnessed", commit_ts
            )
        return saved is not None

    def compare(self, links: Iterable[Link], new_hashes: IO[bytes] | None) -> Comparison:
        """Compare a whole history with the witness, and write the later hashes to `new_hashes`.

        Raises:
            HistoryRewrittenError: A commit differs or is missing.
        """
        counts = Comparison()
        last = 0
        # A restore can bring back commits that the witness only knows as trimmed. They are genuine
        # if the chain leads from them to a hash that it has, without a trimmed range on the way.
        first_unconfirmed = 0
        for first, last, event_hash, is_trimmed, _ in links:
            if first_unconfirmed and (is_trimmed or first > self.commit_ts):
                break
            is_seen = self.check(last, event_hash)
            new_count = max(last - max(first - 1, self.commit_ts), 0)
            counts.new += new_count
            if is_trimmed:
                counts.trimmed += last + 1 - first - new_count
            elif not new_count:
                counts.matched += 1
                first_unconfirmed = 0 if is_seen else first_unconfirmed or first
            if new_count and new_hashes is not None:
                new_hashes.writelines(repeat(_UNSEEN, new_count - 1))
                new_hashes.write(event_hash)
        if last < self.commit_ts and not first_unconfirmed:
            raise HistoryRewrittenError(
                f"commit {last + 1} is missing: {self.path} has witnessed the history up to"
                f" commit {self.commit_ts}",
                last + 1,
            )
        if first_unconfirmed:
            raise HistoryRewrittenError(
                f"commit {first_unconfirmed} exists, but {self.path} has witnessed that it was"
                " trimmed",
                first_unconfirmed,
            )
        return counts

    def temporary_file(self) -> IO[bytes]:
        """Return a nameless file for new hashes, beside the witness because /tmp may be memory."""
        return tempfile.TemporaryFile(dir=self.path.parent)

    def create(self, cluster_id: str) -> None:
        """Write the header durably, unless the file has one."""
        if self._file.seek(0, os.SEEK_END) == 0:
            self._file.write((_MAGIC + cluster_id.encode()).ljust(_HEADER_BYTES)[:_HEADER_BYTES])
            self._sync()

    def append(self, new_hashes: IO[bytes], cluster_id: str) -> None:
        """Add the hashes that `compare` has written, durably."""
        self.create(cluster_id)
        end = _offset_of(self.commit_ts + 1)
        if self._file.seek(0, os.SEEK_END) > end:
            output.note(f"{self.path} ends with part of a hash, as after a kill; replacing that")
            self._file.truncate(end)
        new_hashes.seek(0)
        shutil.copyfileobj(new_hashes, self._file)
        self._sync()

    def _sync(self) -> None:
        self._file.flush()
        sync(self._file.fileno())
        sync_directory(self.path.parent)


def in_time_order(links: Iterable[Link], on_commit: Callable[[Link, Body], None]) -> Iterator[Link]:
    """Pass a history on, and give each commit that is not trimmed to `on_commit`.

    A leader whose clock is behind repeats the time of the last commit, so times never decrease.

    Raises:
        HistoryRewrittenError: A commit is malformed, or its time is before that of an earlier one.
    """
    previous_ts = previous_us = 0
    for link in links:
        # The comparison of hashes comes first, because it names a rewritten commit exactly.
        yield link
        if link.is_trimmed:
            continue
        try:
            body = body_of(link.body)
        except BodyError as error:
            raise HistoryRewrittenError(f"commit {link.last}: {error}", link.last) from None
        if body.committed_at_us < previous_us:
            raise back_dated_error(link.last, previous_ts)
        previous_ts, previous_us = link.last, body.committed_at_us
        on_commit(link, body)


def back_dated_error(commit_ts: int, earlier_ts: int) -> HistoryRewrittenError:
    """Return the error for a commit whose time is before that of an earlier one."""
    message = f"commit {commit_ts} is back-dated: its time is before that of commit"
    return HistoryRewrittenError(f"{message} {earlier_ts}", commit_ts)


def require_contents(path: Path) -> None:
    """Fail if one of a witness's files is lost, since there is then nothing to compare with."""
    if not (path.exists() and path.stat().st_size):
        raise click.ClickException(
            f"{path} is missing or empty, so nothing was checked. If it is lost, put a copy of it"
            " back. To start it, trusting the history as it is now, run `verify --witness` once"
            " with --new-witness"
        )


@contextmanager
def locked_witness(path: Path, *, may_create: bool) -> Iterator[Witness]:
    """Open a witness in order to extend it, after any other run has finished."""
    if not may_create:
        require_contents(path)
    with path.open("a+b") as file:
        file.seek(0)  # Windows locks the byte at the current position.
        try:
            lock(file.fileno())
        except BlockingIOError:
            output.note(f"waiting for another run that uses {path}")
            lock(file.fileno(), wait=True)
        yield Witness(path, file)


def _offset_of(commit_ts: int) -> int:
    return _HEADER_BYTES + (commit_ts - 1) * _HASH_BYTES
