"""A list of whose each thread is, for applications that stored no user with their threads.

A graph that takes its user only from `context=` leaves no trace of them in a checkpoint. Its
application usually has a table of its own, to show each customer their threads.
"""

import csv
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from statehouse.conversations.tagging import Labels
from statehouse.errors import InvalidRequestError
from statehouse.integrations.langgraph.thread_ids import thread_agent
from statehouse.integrations.langgraph.user_field import state_user_name


@dataclass(frozen=True, slots=True)
class UserTable:
    """The users of threads, as the operator states them.

    Attributes:
        users_by_agent: The ids of the users of each thread, by the thread's agent.
    """

    users_by_agent: Mapping[str, tuple[str, ...]]

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read a CSV file with the columns `thread_id` and `user_id`. Other columns are ignored.

        A row with an empty `user_id` names nobody, like the NULL of an anonymous visitor.

        Raises:
            InvalidRequestError: The file is unreadable or malformed.
        """
        users_by_agent: dict[str, tuple[str, ...]] = {}
        try:
            # Spreadsheets begin their files with a byte order mark.
            with path.open(encoding="utf-8-sig", newline="") as file:
                rows = csv.DictReader(file, strict=True)
                if not {"thread_id", "user_id"} <= set(rows.fieldnames or ()):
                    raise InvalidRequestError(
                        f"the first line of {path} must name the columns thread_id and user_id"
                    )
                for row in rows:
                    # A short row has the value None, and a long one has the key None.
                    if None in row or None in row.values() or not row["thread_id"]:
                        raise InvalidRequestError(
                            f"line {rows.line_num} of {path} has no thread_id, or does not have"
                            " one value for each column"
                        )
                    agent_id, user_id = thread_agent(row["thread_id"]), row["user_id"].strip()
                    known_ids = users_by_agent.get(agent_id, ())
                    if user_id and user_id not in known_ids:
                        users_by_agent[agent_id] = (*known_ids, user_id)
        except (OSError, UnicodeDecodeError, csv.Error) as error:
            raise InvalidRequestError(f"cannot read {path}: {error}") from error
        return cls(users_by_agent)

    def attributes_for(self, *user_ids: str) -> dict[str, list[str]]:
        """Return the attributes to add to a thread that belongs to some users."""
        return Labels(metadata={state_user_name(): user_ids}).attributes()
