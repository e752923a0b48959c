"""A list of whose each thread is, for applications that stored no user with their threads.

A graph that takes its user only from `context=` leaves no trace of them in a checkpoint. Its
application usually has a table of its own, to show each customer their threads.
"""

import csv
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from statehouse.conversations._decoding.tagging import Labels
from statehouse.conversations.model import Thread
from statehouse.errors import InvalidRequestError
from statehouse.integrations.langgraph._format.user_field import state_user_name


@dataclass(frozen=True, slots=True)
class UserTable:
    """The users of threads, as the operator states them.

    Attributes:
        users_by_thread: The ids of the users of each thread, by its name in the file. After
            `resolved`, that is the thread's agent.
    """

    users_by_thread: Mapping[str, tuple[str, ...]]

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read a CSV file with the columns `thread_id` and `user_id`. Other columns are ignored.

        A row with an empty `user_id` names nobody, like the NULL of an anonymous visitor.

        Raises:
            InvalidRequestError: The file is unreadable or malformed.
        """
        users_by_thread: dict[str, tuple[str, ...]] = {}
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
                    name, user_id = row["thread_id"], row["user_id"].strip()
                    known_ids = users_by_thread.get(name, ())
                    if user_id and user_id not in known_ids:
                        users_by_thread[name] = (*known_ids, user_id)
        except (OSError, UnicodeDecodeError, csv.Error) as error:
            raise InvalidRequestError(f"cannot read {path}: {error}") from error
        return cls(users_by_thread)

    def agents_by_name(self, threads: Iterable[Thread]) -> dict[str, list[str]]:
        """Return the agents of those threads that each name in the file may stand for.

        A thread goes by its framework's own id, such as `7`, and by the name that `threads` and
        `forget` list, such as `chat/7`.
        """
        agents: dict[str, list[str]] = {name: [] for name in self.users_by_thread}
        for thread in threads:
            for name in {thread.thread_id, thread.agent_id}:
                if name in agents:
                    agents[name].append(thread.agent_id)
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
