"""Gives the transactions of combined.py notes, and checks which of them an erasure has removed.

The truth is derived from the replayed writes and erasures, so it also holds after a restore.
"""

import string
from random import Random

from statehouse.models import ErasureChange

from tests.oracle.combined_checks import check, require

LIMITED_USER = "limited"
_RESTORE = "statehoused restore"


class Notes:
    """The notes that were sent. A commit's `tool_call_id`, which stays, has its note's number."""

    def __init__(self, seed, erasable_by_limited_user):
        # A separate generator, so that notes do not change the steps of recorded seeds.
        self._random = Random(f"notes {seed}")
        self._erasable_by_limited_user = set(erasable_by_limited_user)
        self._texts = []

    def next(self):
        """Returns the metadata for a transaction."""
        if self._random.random() < 0.4:
            return {}
        self._texts.append("".join(self._random.choices(string.ascii_letters, k=24)))
        return {"reason": self._texts[-1], "tool_call_id": str(len(self._texts) - 1)}

    def check(self, admin):
        """Checks every note in the history, and returns the texts of the erased ones."""
        events, erased_texts = list(admin.replay(everything=True)), set()
        erasures = [event for event in events if _erasure_in(event)]
        for event in filter(lambda event: event.metadata.tool_call_id, events):
            metadata, text = event.metadata, self._texts[int(event.metadata.tool_call_id)]
            covering = [erasure for erasure in erasures if _covers(erasure, event)]
            agents = {operation.agent_id for operation in event.operations}
            is_limited_enough = agents <= self._erasable_by_limited_user
            permitted = [row for row in covering if is_limited_enough or row.login != LIMITED_USER]
            # A restore repeats an erasure with its user's rights, which no replay shows.
            certain = [
                row for row in permitted if is_limited_enough or row.metadata.actor != _RESTORE
            ]
            subject = f"the note of commit {event.commit_ts}"
            require(metadata.erased or not certain, f"{subject} is not erased")
            require(permitted or not metadata.erased, f"{subject} is erased")
            # Without operations, all its creates were skipped.
            is_stored = bool(event.operations) and not metadata.erased
            check(subject, metadata.reason, text if is_stored else "")
            erased_texts |= {text} if metadata.erased else set()
        return erased_texts


def _erasure_in(event):
    change = event.operations[0].system_change if event.operations else None
    return change if isinstance(change, ErasureChange) else None


def _covers(erasure, event):
    return event.commit_ts < erasure.commit_ts and any(
        operation.agent_id == erasure.operations[0].agent_id
        and _erasure_in(erasure).covers(operation.key, event.commit_ts)
        for operation in event.operations
    )
