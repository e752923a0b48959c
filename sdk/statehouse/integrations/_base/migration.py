"""One run of `statehouse-import`, which each integration's `migration.run` takes part in.

`statehouse-export` reports in the same way.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

from statehouse.errors import LostValueError
from statehouse.integrations._base.database import Database

_EMAIL: Final = re.compile(r"[\w+-]@[\w-]+\.[a-z]", re.IGNORECASE)
_UUID_OR_DATE: Final = re.compile(
    r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|(?<![\d+])(19|20)\d\d-\d\d-\d\d", re.IGNORECASE
)
_PHONE_NUMBER: Final = re.compile(
    r"(\+\d([ ().-]{0,2}\d){7,14}|(?<![^\W_])\d([ ().-]{0,2}\d){9,14})(?![^\W_])"
)
"""E.164 allows 15 digits. Without a plus sign, a short number is more likely a row's id."""

Progress = Callable[..., AbstractContextManager[Iterable[Any]]]


class RefusedError(Exception):
    """An import does not go on, because it could do harm. The message says what to do."""


@dataclass(slots=True)
class Counts:
    """How many items were copied, already present, expired or deleted, and why others were not."""

    new: int = 0
    present: int = 0
    expired: int = 0
    deleted: int = 0
    replaced: int = 0
    """How many threads were copied anew, because the source has pruned or rewritten them."""
    left_deleted: int = 0
    """How many were left out, because they were deleted in Statehouse."""
    erased: int = 0
    """How many were left out, because they were erased in Statehouse."""
    removed_noun: str = ""
    """What the last four count, if not items: threads, rather than their checkpoints."""
    skipped: list[str] = field(default_factory=list)

    @contextmanager
    def skip_invalid(self, name: str) -> Iterator[None]:
        """Record a corrupt, invalid or partly erased item as skipped, and continue."""
        try:
            yield
        except (ValueError, LostValueError) as error:
            self.skipped.append(f"{name}: only partially copied: {error}")


class Migration:
    """The source of an import or the target of an export, and what has become of its tables.

    Attributes:
        database: The source or the target.
        url: The address of Statehouse, or None for the default.
        user_field: For an import, the field of a LangGraph state that has the id of its user.
        max_deletions: For an import, how many threads, and how many items, may be gone from the
            source. None stands for half of them.
        force: For an import, whether to accept another or an older source, and compare all afresh.
        note: Shows a message that is no failure.
        progress: Shows the progress through items, given optionally their number and a `label`.
        unread: The tables that no integration has taken yet.
        results: The counts of each kind of item that was copied.
        skipped: Why tables of a framework were not copied.
    """

    def __init__(
        self,
        database: Database,
        progress: Progress,
        show: Callable[[str, Counts], None],
        note: Callable[[str], None],
        url: str | None = None,
        *,
        user_field: str | None = None,
        max_deletions: int | None = None,
        force: bool = False,
    ) -> None:
        self.database = database
        self.url = url
        self.user_field = user_field
        self.max_deletions = max_deletions
        self.force = force
        self.note = note
        self.progress = progress
        self._show = show
        self.unread = set(database.tables)
        self.results: list[Counts] = []
        self.skipped: list[str] = []

    def unread_with(self, columns: set[str]) -> list[str]:
        """Return the unread tables that have all of these columns."""
        return [table for table in sorted(self.unread) if self.database.tables[table] >= columns]

    def take(self, tables: Iterable[str]) -> None:
        """Note that an integration is about to import these tables, as far as they exist.

        Raises:
            RefusedError: The role may not see all their rows, so the others would count as deleted.
        """
        names = sorted(self.unread.intersection(tables))
        self.unread.difference_update(names)
        if self.database.is_sqlite:
            return
        query = (
            "SELECT string_agg(name, ', '), quote_ident(current_user)"
            " FROM unnest(?::text[]) AS name WHERE row_security_active(name)"
        )
        with self.database.snapshot():
            filtered, role = next(self.database.query(query, names))
        if filtered:
            raise RefusedError(
                f"row-level security may hide rows of {filtered} from the role {role}, so nothing"
                " was copied from there, or deleted. Have an administrator run"
                f" `ALTER ROLE {role} BYPASSRLS`, and repeat the import"
            )

    def report(self, noun: str, counts: Counts) -> None:
        """Record and show the result for one kind of item."""
        self.results.append(counts)
        self._show(noun, counts)

    @property
    def has_skipped(self) -> bool:
        """Whether anything was not copied, be it a whole table or a single item."""
        return bool(self.skipped) or any(counts.skipped for counts in self.results)

    def warn_of_personal_ids(
        self, noun: str, ids: Iterable[str], known: Iterable[str] = ()
    ) -> None:
        """Warn about ids that look like personal data, because names cannot be erased.

        If one of the `known` ids looks like that too, the import that copied it has already warned.
        """
        count = sum(map(_looks_personal, ids))
        if count and not any(map(_looks_personal, known)):
            self.note(
                f"warning: {count} {noun} look like email addresses or phone numbers. Ids stay in"
                " Statehouse's history even after `forget`. If you must be able to erase them,"
                " replace them in a copy of the source, and import that into a new cluster"
            )

    def skip(self, table: str, reason: str) -> None:
        self.skipped.append(f"table {table}: not copied: {reason}")

    def skip_unsupported(self, contents: Mapping[str, str]) -> None:
        """Skip the tables that Statehouse has no place for. `contents` describes their rows."""
        for table, content in contents.items():
            self.unread.discard(table)
            with self.database.snapshot():
                count = self.database.count(table)
            if count:
                self.skip(table, f"{count} {content}")

    def skip_misplaced(self, table: str) -> None:
        """Skip a table that has a framework's columns, but is not where the framework looks."""
        schema, _, name = table.rpartition(".")
        if schema and name in self.database.tables:
            return  # It is another application's, and is only listed among the unread tables.
        self.skip(
            table,
            "it has an unexpected name, or is in a PostgreSQL schema outside the search_path"
            " (add ?options=-csearch_path%3DSCHEMA)",
        )


def _looks_personal(name: str) -> bool:
    return bool(_EMAIL.search(name) or _PHONE_NUMBER.search(_UUID_OR_DATE.sub("x", name)))
