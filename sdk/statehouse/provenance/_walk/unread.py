"""Reads the threads that the limit of a trace's search left out, in order to list their customers.

A trace keeps every thread that it has read, so that a verdict needs no second read. For thousands
of threads that takes gigabytes. Here, each is dropped once its answers with the text are known.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from statehouse._toolkit.progress import StageProgress
from statehouse.provenance._history.cache import HistoryCache
from statehouse.provenance._history.gaps import Gaps
from statehouse.provenance._history.turns import Agent
from statehouse.provenance._verdicts.matching import Matcher, Splitter
from statehouse.provenance._walk.findings import Findings
from statehouse.provenance._walk.spread import SpreadSearch
from statehouse.provenance._walk.timeline import list_appearances
from statehouse.provenance._walk.trace_cache import TraceCache
from statehouse.provenance._walk.word_search import WordSearch
from statehouse.provenance.model import Trace, time_order

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

_THREADS_AT_ONCE: Final = 10


async def with_unread_threads(
    client: AsyncStatehouse, trace: Trace, agents: Sequence[Agent], progress: StageProgress
) -> Trace:
    """Return a trace whose `threads`, `timeline` and `gaps` include those of more threads."""
    threads, timeline, other_tools = [*trace.threads], [*trace.timeline], {*trace.other_tools}
    gaps = Gaps()
    gaps.update(gap for gap in trace.gaps if gap.reason != "partial")
    for start in range(0, len(agents), _THREADS_AT_ONCE):
        cache = _new_cache(client, trace)
        spread = SpreadSearch(cache, may_scan=False)
        search = WordSearch(cache, spread, may_scan=False)
        for done, agent in enumerate(agents[start : start + _THREADS_AT_ONCE], start + 1):
            await search.add_thread(agent)
            progress("reading the other threads", done, len(agents))
        _reach_confirmed(cache, spread, search)
        findings = Findings(cache, spread, search, origin_turns=set(), from_start=set())
        by_history = await findings.threads()
        # `Findings.mark_uncertain` has not run for these threads, so the words may be true there.
        threads += [replace(thread, is_uncertain=True) for thread in by_history.values()]
        timeline += await list_appearances(search, by_history, ())
        other_tools |= findings.other_tools
        gaps.update((*cache.gaps.result(), *cache.history.gaps.result()))
    return replace(
        trace,
        threads=tuple(sorted(threads, key=lambda item: (item.exposure != "told", item.agent_id))),
        timeline=tuple(sorted(timeline, key=lambda item: time_order(item.time))),
        other_tools=tuple(sorted(other_tools)),
        gaps=gaps.result(),
        unread_threads=0,
        _unread=(),
    )


def _new_cache(client: AsyncStatehouse, trace: Trace) -> TraceCache:
    splitter = Splitter(trace.text)  # A splitter caches each string, so use one per batch.
    history = HistoryCache(client, splitter.wording, end_ts=trace.commit_ts, search_limit=None)
    return TraceCache(history, Matcher(splitter, trace.matcher.verdicts, trace.matcher.start_ids))


def _reach_confirmed(cache: TraceCache, spread: SpreadSearch, search: WordSearch) -> None:
    """Mark the threads with a confirmed sentence as reached, without following their writes."""
    for turns in search.unconnected().values():
        said = [mention.content for turn in turns for mention in cache.mentions(turn)]
        if cache.matcher.deciders_of(said) - {"words"}:
            spread.reached.update(dict.fromkeys(turns))
