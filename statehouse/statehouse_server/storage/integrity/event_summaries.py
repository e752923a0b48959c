"""Remembers what verified events have written, so that an event is decoded about once.

A scan meets records in the order of their keys, and so returns to each event at random. Decoded
events would be too large to keep. A record's fingerprint takes 16 bytes instead.

An event is *sealed* if the next one links to it. Otherwise only its link to the previous one was
checked, which is enough for an agent that has had its whole check.
"""

from collections import defaultdict
from hashlib import sha256
from typing import Final

import msgspec

from statehouse_server.core.codec import encode_record_header
from statehouse_server.core.keys import agent_key, record_suffix, terminated
from statehouse_server.core.model import EventBody

SUMMARY_BYTES_MAX: Final = 32 * 1024 * 1024
FINGERPRINT_BYTES: Final = 16
_ENTRY_BYTES: Final = 176
"""The memory of a summary apart from its contents, also while its dictionary has just grown."""

Write = tuple[str, int, int, int]
"""A key, its version and kind, and the time of the commit."""

_encode = msgspec.json.Encoder().encode
_decode_writes = msgspec.json.Decoder(list[Write]).decode


def fingerprint_of(record: bytes, summary: bytes) -> bytes:
    """Hashes a record's key with its header and digest.

    Names are terminated and the suffix has a fixed size, so no other pair has these bytes.
    """
    return sha256(record + summary).digest()[:FINGERPRINT_BYTES]


def fingerprints_in(body: EventBody) -> bytes:
    """Joins those of all records that an event has written."""
    commit_ts, time_us, fingerprints = body.commit_ts, body.committed_at_us, []
    for each in body.operations:
        key = agent_key(each.namespace, each.agent_id) + terminated(each.key)
        record = key + record_suffix(commit_ts, each.version)
        summary = encode_record_header(each.kind, time_us) + each.digest
        fingerprints.append(fingerprint_of(record, summary))
    return b"".join(fingerprints)


def writes_by_agent(body: EventBody) -> bytes:
    """Returns a line of JSON for each agent of an event, for `writes_of`."""
    writes = defaultdict[tuple[str, str], list[Write]](list)
    for each in body.operations:
        write = each.key, each.version, each.kind, body.committed_at_us
        writes[each.namespace, each.agent_id].append(write)
    lines = [_encode(agent) + _encode(own) for agent, own in writes.items()]
    return b"\n".join([b"", *lines, b""])


def writes_of(agent: tuple[str, str], lines: bytes) -> list[Write]:
    """JSON escapes line breaks, so no name can pass for the start of a line."""
    label = b"\n" + _encode(agent)
    start = lines.find(label)
    return (
        []
        if start < 0
        else _decode_writes(lines[start + len(label) : lines.index(b"\n", start + 1)])
    )


class EventSummaries:
    """The summaries of one database, by commit_ts. Change the dictionaries only by `keep`.

    Attributes:
        sealed: The fingerprints of the records that a sealed event has written.
        unsealed: Some or all of those of any event.
        writes: The `writes_by_agent` of sealed events that have many agents.
    """

    def __init__(self) -> None:
        self.sealed: dict[int, bytes] = {}
        self.unsealed: dict[int, bytes] = {}
        self.writes: dict[int, bytes] = {}
        self._size_bytes = 0

    def keep(self, summaries: dict[int, bytes], commit_ts: int, summary: bytes) -> None:
        """Sets an item in one of the three dictionaries."""
        if self._size_bytes >= SUMMARY_BYTES_MAX:
            # Tracking which were read last would double the memory.
            for each in (self.sealed, self.unsealed, self.writes):
                each.clear()
            self._size_bytes = 0
        earlier = summaries.get(commit_ts)
        self._size_bytes += len(summary) + (_ENTRY_BYTES if earlier is None else -len(earlier))
        summaries[commit_ts] = summary
