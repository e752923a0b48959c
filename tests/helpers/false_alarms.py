"""Finds the problems that a cluster reports although a test gave it no cause."""

import time
from collections.abc import Collection, Iterable, Sequence

from statehouse._client.algorithms.problems import Survey, find_problems
from statehouse.models.cluster import NodeStatus

FILES_GONE = "Files are gone"
UNWRITABLE = "A directory cannot be written"
SILENT_LEADER = "The leader is silent"

_RUNBOOK_SECTIONS = (
    "#statehousedirectoryunwritable",
    "#settings-differ",
    "#the-url-lists-two-clusters",
)


def in_logs(lines: Iterable[str], expected: Collection[str]) -> list[str]:
    """Return the log lines with an alarm that is not among the expected ones."""
    unexpected = {FILES_GONE, UNWRITABLE, SILENT_LEADER} - set(expected)
    return [line for line in lines if any(alarm in line for alarm in unexpected)]


def in_statuses(statuses: Sequence[NodeStatus]) -> list[str]:
    """Return the problems that members with equal settings and writable disks must not have."""
    if not statuses:
        return []
    survey = Survey(statuses[0], {status.name: status for status in statuses}, {})
    problems = find_problems(survey, now_s=time.time())
    return [problem.message for problem in problems if problem.runbook.endswith(_RUNBOOK_SECTIONS)]
