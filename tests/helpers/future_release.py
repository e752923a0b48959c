"""Runs `statehoused` as a simulated future release that supports one more feature level.

At that level, timestamps are whole milliseconds and a new action writes its value twice.
"""

import msgspec
from statehouse_server.core import feature_levels
from statehouse_server.core.model import Action

LEVEL = feature_levels.FEATURE_LEVEL + 1
WRITE_TWICE = max(Action) + 1


def _patch_engine() -> None:
    """Patch the engine before any other module imports it."""
    feature_levels.FEATURE_LEVEL = LEVEL  # type: ignore[misc]  # simulates the future release

    from statehouse_server.core import validation
    from statehouse_server.core.apply import actions, commits, engine
    from statehouse_server.core.codec import EntryBody
    from statehouse_server.core.model import Operation

    class Writes(actions.Writes):
        def _add(self, index: int, operation: Operation) -> None:
            if operation.action == WRITE_TWICE:
                operation = msgspec.structs.replace(operation, value=operation.value * 2)
            super()._add(index, operation)

    class Commits(commits.Commits):
        def begin_entry(self, body: EntryBody, level: int) -> int:
            if level >= LEVEL:
                rounded_us = -(-body.committed_at_us // 1000) * 1000
                body = msgspec.structs.replace(body, committed_at_us=rounded_us)
            return super().begin_entry(body, level)

    validation._ACTIONS |= {WRITE_TWICE}  # type: ignore[misc]  # as above
    engine.Writes, engine.Commits = Writes, Commits  # type: ignore[misc]  # as above


def _gate_the_new_action() -> None:
    """Reject the new action until the cluster has reached its level."""
    from statehouse_server.rpc.services import state

    build_submission = state.submission

    def submission(request, backend, *arguments):
        if any(operation.action == WRITE_TWICE for operation in request.operations):
            backend.require_level(LEVEL)
        return build_submission(request, backend, *arguments)

    state.submission = submission  # type: ignore[assignment]  # simulates the future release


if __name__ == "__main__":
    _patch_engine()
    _gate_the_new_action()
    from statehouse_server.daemon import main

    main()
