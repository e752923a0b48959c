"""What a tool needs to know while `rerun` runs its caller."""

from statehouse._client.calls.rerun_diffs import ATTRIBUTES_KEY as ATTRIBUTES_KEY
from statehouse._client.session import diversion
from statehouse._shared.replicated import markers
from statehouse.errors import RerunError


def rerun_points(agent_id: str, name: str) -> list[int] | None:
    """Return the points in an entry of the commit that is being rerun, if it wrote the agent.

    Return None outside a rerun.
    """
    if (past := diversion.current.get()) is None:
        return None
    is_written = any(operation.agent_id == agent_id for operation in past.event.operations)
    return markers.points_in(past.event.metadata.extra, name) if is_written else []


def refuse_rerun(problem: str) -> Exception:
    """Fail the current run of a rerun, even if its function catches the returned error."""
    past = diversion.current.get()
    return RerunError(problem) if past is None else past.refuse(problem)
