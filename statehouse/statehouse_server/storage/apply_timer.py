"""Logs what took the time if applying log entries is slow, like etcd's "apply took too long".

One write batch may hold the commits of many users, so each part of it is timed by itself.
"""

import time
from collections.abc import Collection
from typing import Final

from statehouse_server.core import codec, keys
from statehouse_server.core.apply.engine import Step
from statehouse_server.logs import Log

SLOW_S: Final = 1.0

_log = Log("storage")


class ApplyTimer:
    """Times one write batch. Its parts are encoded submissions and steps."""

    def __init__(self) -> None:
        self._cpu_before_s = time.thread_time()
        self._started_s = self._part_started_s = time.monotonic()
        self._part: bytes | Step = Step.BOOKKEEPING
        self._longest_part: bytes | Step = self._part
        self._longest_s = 0.0

    def begin(self, part: bytes | Step) -> None:
        """Ends the current part, and starts the next."""
        now_s = time.monotonic()
        if now_s - self._part_started_s > self._longest_s:
            self._longest_part, self._longest_s = self._part, now_s - self._part_started_s
        self._part, self._part_started_s = part, now_s

    def is_writing(self) -> bool:
        """Whether the rows are computed, and are being written. Any thread may ask."""
        return self._part is Step.WRITE

    def current_work(self) -> dict[str, str]:
        """Returns the log fields that name the current part. Any thread may ask."""
        return _describe(self._part)

    def finish(self, step_agents: Collection[bytes]) -> None:
        """Logs the longest part if the batch was slow.

        `step_agents` are the keys of the agents that a step of retention or erasure has changed.
        """
        self.begin(Step.BOOKKEEPING)
        elapsed_s = self._part_started_s - self._started_s
        if elapsed_s <= SLOW_S:
            return
        cpu_s = time.thread_time() - self._cpu_before_s
        times = {"seconds": round(elapsed_s, 1), "cpu_seconds": round(cpu_s, 1)}
        has_waited = cpu_s < elapsed_s / 2
        if self._longest_s < elapsed_s / 2:
            _log.warning("Applying the log took too long", operation="many", **times)
        elif self._longest_part is Step.WRITE and has_waited:
            _log.warning("Writing to the database took too long; check the disk", **times)
        else:
            work = _describe(self._longest_part)
            if self._longest_part in (Step.RETENTION, Step.ERASURE):
                work |= _name_agents([keys.names(agent) for agent in sorted(step_agents)])
            _log.warning("Applying the log took too long", **work, **times)


def _describe(part: bytes | Step) -> dict[str, str]:
    if isinstance(part, Step):
        return {"operation": part.value}
    try:
        submission = codec.decode_submission(part)
        if submission.transaction:
            operations = codec.decode_transaction(submission.transaction).operations
            work = {"operation": "commit"}
            work |= _name_agents([(item.namespace, item.agent_id) for item in operations])
        elif submission.upload:
            work = {"operation": "upload"}
        elif submission.expirations:
            work = {"operation": "expiry"}
        else:
            work = {"operation": Step.BOOKKEEPING.value}
    except codec.CodecError:
        return {"operation": "invalid"}  # The engine rejects it too.
    if submission.user:
        work["user"] = submission.user
    return work


def _name_agents(agents: list[tuple[str, ...]]) -> dict[str, str]:
    """Names the first of some (namespace, agent) pairs, and counts the others."""
    if not agents:
        return {}
    namespace, agent = agents[0]
    fields = {"namespace": namespace, "agent": agent}
    if other_count := len(set(agents)) - 1:
        fields["other_agents"] = str(other_count)
    return fields
