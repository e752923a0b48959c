"""Chooses the position in an appended key, so that the key sorts after those appended before it.

An appended key is a prefix, a position and a number, such as `diary/0000000000000042-0001`. The
position is the commit_ts, unless the prefix has a key whose position is as high: a dump of another
cluster brings such keys. Then it is that key's position plus one.

Deleted keys count, and so do all keys of a fork's ancestors. That only skips positions, and lets
one seek find the last key, however many were deleted.
"""

import re
from typing import Final

from statehouse_server.core.apply.commits import Commits
from statehouse_server.core.keys import escaped

APPEND_SUFFIX_LENGTH: Final = len("0000000000000000-0000")
_POSITION_DIGITS: Final = 16
_POSITION_MAX: Final = 10**_POSITION_DIGITS - 1
"""Nothing can follow this position, so a key that has it is ignored."""
_SUFFIX: Final = re.compile(rb"([0-9]{16})-[0-9]{4}")
_AFTER_DIGITS: Final = b":"


def appended_key(prefix: str, position: int, number: int) -> str:
    return f"{prefix}{position:016}-{number:04}"


class Positions:
    """The positions for the appends of the next commit."""

    def __init__(self, commits: Commits) -> None:
        self._commits = commits
        self._after_committed: dict[bytes, int] = {}
        """By encoded agent and prefix, the first position after those of earlier commits."""
        self._after_written: dict[bytes, int] = {}
        """Likewise for the keys that the transaction has named itself."""

    def note_write(self, agent: bytes, key: str) -> None:
        """Takes note of a write of the transaction, other than an append."""
        match = _SUFFIX.fullmatch(key[-APPEND_SUFFIX_LENGTH:].encode())
        if match and int(match[1]) < _POSITION_MAX:
            start = agent + escaped(key[:-APPEND_SUFFIX_LENGTH])
            self._after_written[start] = max(int(match[1]) + 1, self._after_written.get(start, 0))

    def next(self, agent: bytes, prefix: str) -> int:
        """Returns the position for an append to a prefix."""
        name = escaped(prefix)
        start = agent + name
        if start not in self._after_committed:
            ancestors = [ancestor.agent for ancestor in self._commits.agents.ancestry(agent)]
            positions = [self._first_free(holder + name) for holder in (agent, *ancestors)]
            self._after_committed[start] = max(positions)
        return max(self._after_committed[start], self._after_written.get(start, 0))

    def _first_free(self, start: bytes) -> int:
        """Returns the commit_ts, or the position after the last key with this encoded prefix."""
        commit_ts = self._commits.commit_ts + 1
        lowest, end = start + b"%016d" % commit_ts, start + b"%d" % _POSITION_MAX
        while (key := self._commits.records.last_key(end)) >= lowest:
            suffix = key[len(start) :]
            if match := _SUFFIX.match(suffix):
                return int(match[1]) + 1
            # The prefix may have any number of other keys, such as dates. To bound the seeks,
            # continue with the keys that have one more leading zero.
            zeros = len(suffix) - len(suffix.lstrip(b"0"))
            end = start + b"0" * (zeros + 1) + _AFTER_DIGITS
        return commit_ts
