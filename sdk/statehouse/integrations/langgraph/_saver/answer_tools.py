"""Stores a saver's `answer_tools` in its namespace, once."""

import logging
from collections.abc import Iterable
from typing import Final

from statehouse import AsyncStatehouse, PermissionDeniedError, StatehouseError
from statehouse._toolkit.cluster import location_of
from statehouse.conversations._settings.answer_tools import (
    SETTINGS_AGENT,
    add_answer_tools,
    checked_tool_names,
)

_logger: Final = logging.getLogger("statehouse")


class AnswerToolsWriter:
    """Remembers whether the names have been stored. The copies of a saver share one."""

    def __init__(self, names: Iterable[str] | None) -> None:
        self._names = None if names is None else checked_tool_names(names)
        self._stored_in: str | None = None
        """The cluster that has them. One that is restored from a backup has another id."""

    async def store_once(self, client: AsyncStatehouse) -> None:
        """Store the names, unless that has been done. It raises nothing, so that no turn fails."""
        if self._names is None:
            return
        cluster_id = location_of(client).cluster_id
        if cluster_id == self._stored_in:
            return
        try:
            await add_answer_tools(client, self._names)
        except PermissionDeniedError:
            options = ["--answer-tools", ",".join(sorted(self._names))]
            _logger.warning(
                "answer_tools could not be stored, so traces may not use them. Give this user read"
                " and write on the agent %s, or have an operator run: %s",
                SETTINGS_AGENT,
                client.tooling.target.command("threads", options=options),
            )
        except StatehouseError as error:
            _logger.info("answer_tools will be stored with the next checkpoint: %s", error)
            return
        self._stored_in = cluster_id
