"""The files that deepagents keeps in a graph's state, and the differences between them.

The field `files` maps each path to a record such as `{"content": "Hi", "encoding": "utf-8"}`. An
update has the same form, with None for a file that it deletes.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from difflib import Match, SequenceMatcher
from typing import Any, Final

FILES: Final = "files"
"""The name of the field."""

Files = dict[str, Any]
"""Records by path."""

_RECORD_FIELDS: Final = frozenset({"content", "encoding", "mimeType", "created_at", "modified_at"})
_LINE: Final = re.compile(r"[^\n]*\n|[^\n]+")
_COMPARISONS_MAX: Final = 1_000_000


def is_files(value: Any) -> bool:
    """Return whether a value has the form of the field, or of an update to it."""
    return isinstance(value, dict) and all(
        path.startswith("/") if record is None else _is_record(record)
        for path, record in value.items()
    )


def _is_record(value: Any) -> bool:
    if not isinstance(value, dict) or not _RECORD_FIELDS.issuperset(value):
        return False
    content = value.get("content")
    lines = content if isinstance(content, list) else [content]
    return all(isinstance(line, str) for line in lines)


def files_in(values: Mapping[str, Any]) -> Files:
    """Return the files in a state, or in a step's updates. Empty if it has none."""
    files: Files = values[FILES] if is_files(values.get(FILES)) else {}
    return files


def without_files(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return what `files_in` does not."""
    return {name: value for name, value in values.items() if name != FILES or not files_in(values)}


def updated(files: Files, update: Files) -> Files:
    """Return the files after an update, as the reducer of deepagents does."""
    return {path: record for path, record in (files | update).items() if record is not None}


def update_between(before: Files, after: Files) -> Files:
    """Return the smallest update that turns one set of files into another."""
    return {path: after.get(path) for path in before | after if before.get(path) != after.get(path)}


def file_text(record: Mapping[str, Any] | None) -> str:
    """Return a file's content, which is base64 if it is binary. A missing file is empty."""
    content = record["content"] if record else ""
    # Older releases of deepagents store a list of lines.
    return content if isinstance(content, str) else "\n".join(content)


def unified_diff(before: str, after: str) -> Iterator[str]:
    """Yield the hunks of a unified diff, line by line."""
    old, new = _LINE.findall(before), _LINE.findall(after)
    for hunk in _BoundedMatcher(old, new).get_grouped_opcodes():
        first, last = hunk[0], hunk[-1]
        yield f"@@ -{_line_range(first[1], last[2])} +{_line_range(first[3], last[4])} @@"
        for tag, old_start, old_end, new_start, new_end in hunk:
            if tag == "equal":
                yield from _marked(" ", old[old_start:old_end])
            else:
                yield from _marked("-", old[old_start:old_end])
                yield from _marked("+", new[new_start:new_end])
    if before and after and before.endswith("\n") != after.endswith("\n"):
        side = "old" if after.endswith("\n") else "new"
        yield f"\\ No newline at the end of the {side} file"


def _line_range(start: int, end: int) -> str:
    return f"{start + 1 if end > start else start},{end - start}"


def _marked(sign: str, lines: list[str]) -> Iterator[str]:
    return (sign + line.removesuffix("\n") for line in lines)


class _BoundedMatcher(SequenceMatcher[str]):
    """Stops looking for common lines after a fixed amount of work.

    Files are untrusted, and repetitive ones can take cubic time. The diff is then longer than it
    need be, but still correct.
    """

    def __init__(self, old: list[str], new: list[str]) -> None:
        super().__init__(None, old, new)
        # In a long text, difflib does not look up a line that makes up more than 1% of it.
        frequent = max(len(new) // 100 + 1, 20)
        counts = Counter(new)
        self._comparisons = [1 if counts[line] > frequent else 1 + counts[line] for line in old]
        self._comparisons_left = _COMPARISONS_MAX

    def find_longest_match(
        self, alo: int = 0, ahi: int | None = None, blo: int = 0, bhi: int | None = None
    ) -> Match:
        self._comparisons_left -= sum(self._comparisons[alo:ahi])
        if self._comparisons_left < 0:
            return Match(alo, blo, 0)
        return super().find_longest_match(alo, ahi, blo, bhi)
