"""A list of whose each thread is, for applications that stored no user with their threads.

A graph that takes its user only from `context=` leaves no trace of them in other savers. Its
application usually has a table of its own, to show each customer their threads.
"""

import csv
import io
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple, Self

from statehouse._shared.text_files import NotUtf8Error, read_text
from statehouse.conversations._decoding.tagging import Labels
from statehouse.conversations.model import Thread
from statehouse.errors import InvalidRequestError
from statehouse.integrations.langgraph._format.user_field import state_user_name

_DELIMITERS: Final = ",;\t"
_NOBODY: Final = (
    *("", "NULL", "Null", "null", "(null)", "(NULL)", "<null>", "[NULL]", "\\N", "None", "nil"),
    *("undefined", "nan", "NaN", "NA", "<NA>", "N/A", "n/a", "#N/A"),
)
"""How SQL clients, data frames and spreadsheets write a missing value. Nan and Na are names."""
_FLOAT: Final = re.compile(r"-?(\d+[.,]0+|\d([.,]\d+)?[Ee]\+\d+|\d[.,]\d+[Ee]\d+)")
"""A whole number as a float: 1042.0 or 1.04E+11. A hexadecimal id such as 1e42 is none."""


class _Row(NamedTuple):
    line: int
    thread_id: str
    user_id: str


@dataclass(frozen=True, slots=True)
class UserTable:
    """The users of threads, as the operator states them.

    Attributes:
        users_by_thread: The ids of the users of each thread, by its name in the file. After
            `resolved`, that is the thread's agent.
        float_names: The place in the file of each name that looks like a float.
    """

    users_by_thread: Mapping[str, tuple[str, ...]]
    float_names: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read a CSV file with the columns `thread_id` and `user_id`. Other columns are ignored.

        A row whose `user_id` is empty or NULL names nobody, as for an anonymous visitor.

        Raises:
            InvalidRequestError: The file is unreadable or malformed, or a user's id is a float.
        """
        users_by_thread: dict[str, tuple[str, ...]] = {}
        float_names: dict[str, str] = {}
        try:
            for row in _rows(path):
                place = f"line {row.line} of {path}"
                if _FLOAT.fullmatch(row.user_id):
                    raise _float_error(place, "user_id", row.user_id)
                if _FLOAT.fullmatch(row.thread_id):
                    float_names.setdefault(row.thread_id, place)
                known_ids = users_by_thread.get(row.thread_id, ())
                if row.user_id not in _NOBODY and row.user_id not in known_ids:
                    users_by_thread[row.thread_id] = (*known_ids, row.user_id)
        except NotUtf8Error as error:
            raise InvalidRequestError(str(error)) from None
        except (OSError, csv.Error) as error:
            raise InvalidRequestError(f"cannot read {path}: {error}") from error
        return cls(users_by_thread, float_names)

    def agents_by_name(self, threads: Iterable[Thread]) -> dict[str, list[str]]:
        """Return the agents of those threads that each name in the file may stand for.

        A thread goes by its framework's own id, such as `7`, and by the name that `threads` and
        `forget` list, such as `chat/7`.

        Raises:
            InvalidRequestError: A name looks like a float, and no thread has it.
        """
        agents: dict[str, list[str]] = {name: [] for name in self.users_by_thread}
        for thread in threads:
            for name in {thread.thread_id, thread.agent_id}:
                if name in agents:
                    agents[name].append(thread.agent_id)
        for name, place in self.float_names.items():
            if agents.get(name) == []:
                raise _float_error(place, "thread_id", name)
        return agents

    def resolved(self, agents_by_name: Mapping[str, list[str]]) -> Self:
        """Return the table by agent, without the names that do not stand for exactly one."""
        users_by_agent: dict[str, tuple[str, ...]] = {}
        for name, agent_ids in agents_by_name.items():
            if len(agent_ids) == 1:
                known_ids = users_by_agent.get(agent_ids[0], ())
                users_by_agent[agent_ids[0]] = (*known_ids, *self.users_by_thread[name])
        return type(self)(users_by_agent)

    def attributes_for(self, *user_ids: str) -> dict[str, list[str]]:
        """Return the attributes to add to a thread that belongs to some users."""
        return Labels(metadata={state_user_name(): user_ids}).attributes()


def _rows(path: Path) -> Iterator[_Row]:
    """Yield the rows below the header that are not empty, without spaces around their cells."""
    lines = io.StringIO(read_text(path), newline="")
    header_line, delimiter, names = _header(lines, path)
    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=True)
    for row in reader:
        cells, line = [cell.strip() for cell in row], header_line + reader.line_num
        if not any(cells):
            continue
        if len(cells) != len(names):
            raise InvalidRequestError(f"line {line} of {path} must have one value for each column")
        if not (thread_id := cells[names.index("thread_id")]):
            raise InvalidRequestError(f"line {line} of {path} has no thread_id")
        yield _Row(line, thread_id, cells[names.index("user_id")])


def _header(lines: Iterable[str], path: Path) -> tuple[int, str, list[str]]:
    """Read up to the header, and return its line number, its delimiter and its names."""
    for number, line in enumerate(lines, start=1):
        for delimiter in _DELIMITERS:
            cells = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))
            names = ["_".join(cell.lower().split()) for cell in cells]
            if {"thread_id", "user_id"} <= set(names):
                return number, delimiter, names
    raise InvalidRequestError(f"a line of {path} must name the columns thread_id and user_id")


def _float_error(place: str, column: str, value: str) -> InvalidRequestError:
    # Dropping the ".0" would be a guess: a float has already lost the last digits of a long id.
    return InvalidRequestError(
        f"{place} has the {column} {value}, which looks like an id that a spreadsheet has turned"
        " into a float; nothing was assigned. Export that column again, as text"
    )
