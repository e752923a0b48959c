"""Notices when an application takes a copy over.

An import makes the copy equal to its source, so it deletes and overwrites. That is safe only while
the source is still what the application uses.
"""

from collections.abc import AsyncIterator
from contextlib import nullcontext
from itertools import count
from typing import Final

from statehouse import AsyncStatehouse
from statehouse._shared.suggestions import Target
from statehouse.conversations._settings.answer_tools import SETTINGS_AGENT
from statehouse.conversations._settings.imports import IMPORT_KEY
from statehouse.conversations.model import ASSIGNMENT_REASON, IMPORT_REASON
from statehouse.errors import TrimmedError
from statehouse.integrations._base.importing.sources import SourceRecord, StoredRecord
from statehouse.integrations._base.migration import Progress, RefusedError
from statehouse.integrations.langgraph._format.layout import THREAD_CORRECTED
from statehouse.memories.store_layout import BACKFILL_REASON, STORE_ACTOR
from statehouse.models.events import ReplayEvent

_OPERATOR_REASONS: Final = (IMPORT_REASON, ASSIGNMENT_REASON, THREAD_CORRECTED, BACKFILL_REASON)
"""The commits that have the actor of the saver and the store, but are not an application's."""


class ImportRecord(SourceRecord):
    """The record of earlier imports, which also checks who has written since."""

    def __init__(self, client: AsyncStatehouse, stored: StoredRecord) -> None:
        super().__init__(client, stored)
        self._was_checked = stored.checked_through > 0
        self._own_commits: set[int] = set()

    def is_finished(self, table: str) -> bool:
        """Return whether a table's first import has finished, and its record needs no update.

        A record of 0.7.0 needs one, or every import would check the whole history again.
        """
        return super().is_finished(table) and self._was_checked

    def note_own_commit(self, commit_ts: int) -> None:
        """Let `check_no_application` skip a commit that this import has made.

        Reading those commits back would make the import cost about a tenth more.
        """
        self._own_commits.add(commit_ts)

    async def check_no_application(self, progress: Progress | None = None) -> None:
        """Advance `checked_through` to the namespace's latest commit.

        Raises:
            RefusedError: An application has made one of those commits.
        """
        while self.checked_through + 1 in self._own_commits:
            self.checked_through += 1
        self._own_commits.clear()
        label = "Checking who wrote to the copy"
        with progress(count(), label=label) if progress else nullcontext(count()) as counter:
            steps = iter(counter)
            async for event in self._unchecked_events():
                next(steps)
                if _is_from_application(event):
                    is_incomplete = bool(self.unfinished)
                    raise RefusedError(
                        _in_use_message(self._client.tooling.target, event, is_incomplete)
                    )
                self.checked_through = event.commit_ts

    async def _unchecked_events(self) -> AsyncIterator[ReplayEvent]:
        try:
            async for event in self._events_from(self.checked_through or None):
                yield event
        except TrimmedError:
            # Retention keeps the event of every checkpoint and item that still exists.
            async for event in self._events_from(None):
                yield event

    async def _events_from(self, start: int | None) -> AsyncIterator[ReplayEvent]:
        async for event in self._client.replay(start_ts=start, preview_bytes=0):
            if event.commit_ts > self.checked_through:
                yield event


def _is_from_application(event: ReplayEvent) -> bool:
    """Return whether a saver or a store made a commit. Both have the same actor."""
    return event.metadata.actor == STORE_ACTOR and event.metadata.reason not in _OPERATOR_REASONS


def _in_use_message(target: Target, event: ReplayEvent, is_incomplete: bool) -> str:
    refusal = (
        f"an application has written to the namespace {target.namespace!r} (commit"
        f" {event.commit_ts}, to {event.operations[0].agent_id!r}), so nothing more is"
        " imported there, even with --force."
    )
    start_over = "import into a new namespace (STATEHOUSE_NAMESPACE) or a new directory (--url)"
    if is_incomplete:
        return (
            f"{refusal} Its first import had not finished, so older threads and some memories may"
            f" be missing. Keep your old database. For a complete copy, {start_over}; that will"
            " lack what the application wrote here. To accept this copy as it is, and end its"
            f" warnings, run `{target.command('delete', SETTINGS_AGENT, IMPORT_KEY)}`."
        )
    return (
        f"{refusal} If your application has switched to Statehouse, stop importing, and remove the"
        f" schedule. Otherwise {start_over}."
    )
