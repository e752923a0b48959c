"""What a tool needs to rerun its own kind of work, and to know while `rerun` runs its caller."""

from collections.abc import Callable, Iterable, Sequence

from statehouse._client.aio.client import AsyncStatehouse
from statehouse._client.blocking.client import Statehouse
from statehouse._client.calls.backtest import Backtest as Backtest
from statehouse._client.calls.backtest import batches as batches
from statehouse._client.calls.backtest import warn_of_unread as warn_of_unread
from statehouse._client.calls.overlap import AsyncOverlap as AsyncOverlap
from statehouse._client.calls.overlap import Overlap as Overlap
from statehouse._client.calls.past import Past as Past
from statehouse._client.calls.past import current_past as current_past
from statehouse._client.calls.rerun import Replacements as Replacements
from statehouse._client.calls.rerun_diffs import ATTRIBUTES_KEY as ATTRIBUTES_KEY
from statehouse._shared.replicated import markers
from statehouse._toolkit.both_clients import for_both_clients
from statehouse._toolkit.views import scope_of, session_of
from statehouse.errors import RerunError


def new_backtest(
    client: Statehouse | AsyncStatehouse,
    *,
    live: Iterable[str],
    concurrency: int,
    progress: Callable[[int, int], object] | None,
) -> Backtest:
    """Check the options that every rerun has; see `Statehouse.rerun`."""
    return Backtest(scope_of(client), live, concurrency, progress)


@for_both_clients
async def load_pasts(
    client: AsyncStatehouse, backtest: Backtest, commits: Sequence[int]
) -> list[Past]:
    """Return a new past for each entry of a batch. One that cannot be read has a `failure`."""
    pasts = await session_of(client).run(backtest.load, commits)
    readable = [past for past in pasts if past.failure is None]
    await session_of(client).run(backtest.read_ahead, readable)
    return pasts


@for_both_clients
async def check_inputs(client: AsyncStatehouse, past: Past) -> None:
    """Fail a run, and raise its RerunError, if a version that the commit observed is gone."""
    for read in past.event.reads:
        if read.observed:
            await session_of(client).run(past.version, read)


def rerun_points(agent_id: str, name: str) -> list[int] | None:
    """Return the points in an entry of the commit that is being rerun, if it wrote the agent.

    Return None outside a rerun.
    """
    if (past := current_past()) is None:
        return None
    is_written = any(operation.agent_id == agent_id for operation in past.event.operations)
    return markers.points_in(past.event.metadata.extra, name) if is_written else []


def refuse_rerun(problem: str) -> Exception:
    """Fail the current run of a rerun, even if its function catches the returned error."""
    past = current_past()
    return RerunError(problem) if past is None else past.refuse(problem)
