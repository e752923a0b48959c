"""Marks the parts of a commit's note that an erasure leaves.

An erasure removes a commit's `actor`, `reason` and `extra`, because they can hold a user's words.
Our tools put their own words there too, and must still recognize an import or a deletion
afterwards. So the entries of `extra` that begin with `statehouse.` stay, and with them the fields
that `statehouse.keep` names. Nothing that stays may hold a user's text: it can never be erased.
"""

import re
from collections.abc import Mapping
from typing import Final

_POINT: Final = re.compile(r"[0-9]{1,19}")

PREFIX: Final = "statehouse."
KEEP: Final = PREFIX + "keep"
"""Names `actor`, `reason` or entries of `extra`, separated by spaces."""
EXPIRES_DELETED: Final = PREFIX + "expires_deleted"
"""On an erasure: it covers only deleted threads, so it is no activity of one that has their id."""
DEFER_PURGE: Final = PREFIX + "defer_purge"
"""On an erasure: nobody waits for the disks, so a node may purge it later, together with others."""
SEARCHED_AT: Final = PREFIX + "searched_at"
"""The points of the searches that no recorded hit shows, separated by spaces."""
MESSAGES_AT: Final = PREFIX + "messages_at"
"""On a chat's step: the points at which it read the messages. 0 if there were none yet."""
STORE_READS: Final = PREFIX + "store_reads"
"""On the result of a LangGraph task: each read of the store, in order, as `POINT:RESULTS`."""
RESTORED_AT: Final = PREFIX + "restored_at"
"""On a rollback or a revert that deletes a key again: the point that it restored. A merge looks
there to tell an expiry from a deletion."""
NAMESPACE: Final = PREFIX + "namespace"
"""On a transaction that named another namespace: which of the commit's namespaces is its own."""
NOW: Final = PREFIX + "now"
"""The time that `now` gave a transaction or a chat's step."""


def points_in(extra: Mapping[str, str], name: str) -> list[int]:
    """Return the commit_ts numbers in an entry that lists only those."""
    return [int(text) for text in extra.get(name, "").split() if _POINT.fullmatch(text)]


def kept_names(extra: Mapping[str, str]) -> list[str]:
    """Return the fields and entries that the marker in `extra` names."""
    return extra.get(KEEP, "").split()


def keep(*names: str, extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return `extra` with a marker that also keeps these fields or entries."""
    extra = extra or {}
    return {**extra, KEEP: " ".join(dict.fromkeys([*kept_names(extra), *names]))}


def kept_entries(
    entries: Mapping[str, str], extra: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Return `extra` with these entries added and kept."""
    if not entries:
        return dict(extra or {})
    return keep(*entries, extra={**(extra or {}), **entries})


def without(extra: Mapping[str, str]) -> dict[str, str]:
    """Return `extra` as people should see it, without the entries that only code reads."""
    hidden = KEEP, SEARCHED_AT, MESSAGES_AT, STORE_READS, RESTORED_AT, NAMESPACE, NOW
    return {name: text for name, text in extra.items() if name not in hidden}
