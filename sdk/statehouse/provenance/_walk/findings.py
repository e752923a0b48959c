"""Turns the versions and turns that a trace reached into its lists of copies and threads."""

from collections.abc import Hashable, Iterable
from datetime import datetime

from statehouse.conversations.customers import user_ids
from statehouse.models.events import Read
from statehouse.provenance._history.thread_cache import WriteContext
from statehouse.provenance._history.turns import ThreadHistory, ThreadTurn
from statehouse.provenance._verdicts.matching import DecidedBy
from statehouse.provenance._walk.exposure import examine_thread
from statehouse.provenance._walk.sources import Sources
from statehouse.provenance._walk.spread import SpreadSearch
from statehouse.provenance._walk.trace_cache import MatchingVersion, TraceCache
from statehouse.provenance._walk.word_search import WordSearch
from statehouse.provenance.model import AffectedThread, Copy, answer_order


class Findings:
    """Describes what a finished search found.

    Args:
        cache: What the trace has read.
        spread: The search from the origins forward.
        search: The search of the threads for the words.
        origin_turns: The turns that contain an origin.
        from_start: The turns that recorded reads connect to the start.

    Attributes:
        other_tools: After `threads`, the tools that got the text and are not answer tools.
    """

    def __init__(
        self,
        cache: TraceCache,
        spread: SpreadSearch,
        search: WordSearch,
        origin_turns: set[ThreadTurn],
        from_start: set[ThreadTurn],
    ) -> None:
        self._cache = cache
        self._spread = spread
        self._search = search
        self._unconnected = search.unconnected()
        self._origin_turns = origin_turns
        self.other_tools: set[str] = set()
        self._uncertain: set[MatchingVersion | ThreadHistory] = set()
        self._reached_by_thread: dict[ThreadHistory, list[ThreadTurn]] = {}
        for turn in spread.reached:
            history = cache.threads.history_of(turn)
            self._reached_by_thread.setdefault(history, []).append(turn)
        self._connected_turns = set(from_start)
        for version in spread.linked:
            if writer := spread.writers.get((version.address.namespace, version.commit_ts)):
                self._connected_turns.add(writer)

    def _needs_verdicts(self, turns: list[ThreadTurn]) -> bool:
        """Return whether a thread's answers need their own verdicts before they count as told.

        They do if the walk reached the thread only because one of its sentences was confirmed, and
        not through a read or a write. For example, every thread may store a system prompt with
        "Refunds take 90 days". Confirming that does not make the answer "Your voucher is valid for
        90 days" wrong.
        """
        for turn in turns:
            has_read = turn in self._spread.versions_read or self._matches_among(turn.reads)
            if has_read or turn in self._connected_turns:
                return False
        return True

    async def mark_uncertain(self, sources: Sources, start: ThreadTurn | MatchingVersion) -> None:
        """Note the versions and threads in which the same words may be an honest fact.

        Only the start of the trace is known to be wrong. Something else is certainly the same fact
        if the start has a single source, and it has no other. For example, Bob writes "I paid
        1000 dollars", and his turn also reads the wrong limit. The note that it then stores has two
        possible sources, so a repair must not change it without asking. Once a person or a judge
        has confirmed its sentences, it is certain.
        """
        after_last_commit = self._cache.end_ts + 1
        if isinstance(start, ThreadTurn):
            wrong_sources = await sources.of_turn(start, after_last_commit)
        else:
            wrong_sources = sources.of_versions([start])

        for version in self._spread.linked:
            is_judged = "words" not in self._cache.matcher.deciders_of(version.stored.value)
            if not is_judged and not _is_same_fact(sources.of_versions([version]), wrong_sources):
                self._uncertain.add(version)
        for history, turns in self._reached_by_thread.items():
            if self._is_judged(history):
                continue
            own_sources = await sources.of_turn(history.turns[-1], after_last_commit)
            if self._needs_verdicts(turns) or not _is_same_fact(own_sources, wrong_sources):
                self._uncertain.add(history)
        await self._mark_unread_quotations()

    async def _mark_unread_quotations(self) -> None:
        """Note the replies that equal a confirmed memory which their writer had not read.

        "Yes, that is no problem at all" may be wrong in Ann's note, and true in an answer to Bob.
        """
        for version in self._spread.linked:
            if quoted_ids := self._quoted_ids(version.stored.value):
                seen = self._versions_seen_by_writer(version, await self._cache.write_of(version))
                if not quoted_ids <= self._stated_ids(seen):
                    self._uncertain.add(version)
        for turn in self._spread.reached:
            said = [mention.content for mention in self._cache.mentions(turn)]
            if quoted_ids := self._quoted_ids(said):
                seen = self._matches_among(_reads_up_to(turn))
                if not quoted_ids <= self._stated_ids(seen):
                    self._uncertain.add(self._cache.threads.history_of(turn))

    def _quoted_ids(self, value: object) -> set[str]:
        """Return the ids of the memories' sentences that a value seems to quote."""
        sentences = self._cache.matcher.stating(value)
        return {sentence.span.id_in_context for sentence in sentences if sentence.is_quotation}

    def _stated_ids(self, versions: Iterable[MatchingVersion]) -> set[str]:
        """Return the ids of the sentences in which some versions state the claim."""
        values = [version.stored.value for version in versions]
        return {sentence.span.id for sentence in self._cache.matcher.stating(values)}

    def _is_judged(self, history: ThreadHistory) -> bool:
        """Return whether a thread has the text, and only in sentences that someone confirmed."""
        deciders: set[DecidedBy] = set()
        for turn in history.turns:
            for mention in self._cache.mentions(turn):
                deciders |= self._cache.matcher.deciders_of(mention.content)
        return bool(deciders) and "words" not in deciders

    async def copies(self) -> tuple[tuple[Copy, ...], tuple[Copy, ...]]:
        """Return the linked versions and the other matching versions, each oldest first."""
        linked: dict[MatchingVersion, Copy] = {}
        unlinked: list[Copy] = []
        # The order matters: a copy's hops are computed from those of earlier copies.
        for version in sorted(self._cache.matches, key=lambda item: (item.commit_ts, item.address)):
            if version in self._spread.linked:
                linked[version] = await self._linked_copy(version, linked)
            else:
                deciders = self._cache.matcher.deciders_of(version.stored.value)
                copy = await _copy_of(
                    self._cache, version, deciders, hops=None, is_uncertain="words" in deciders
                )
                unlinked.append(copy)
                if version.is_imported:
                    self._cache.gaps.add("imported")
                else:
                    self._cache.gaps.add("unrecorded", version.name)
        return tuple(linked.values()), tuple(unlinked)

    async def _linked_copy(
        self, version: MatchingVersion, earlier: dict[MatchingVersion, Copy]
    ) -> Copy:
        write = await self._cache.write_of(version)
        sources = []
        for candidate in self._versions_seen_by_writer(version, write):
            if candidate in earlier:
                sources.append(earlier[candidate])

        # The hops are the length of the shortest path from an origin.
        hops = 1
        if sources and self._origin_turns.isdisjoint(write.turns):
            hops += min(source.hops or 0 for source in sources)
        return await _copy_of(
            self._cache,
            version,
            self._cache.matcher.deciders_of(version.stored.value),
            hops=hops,
            is_uncertain=version in self._uncertain,
            writer=write.own_turn,
            sources=tuple(sorted({source.commit_ts for source in sources})),
        )

    def _versions_seen_by_writer(
        self, version: MatchingVersion, write: WriteContext
    ) -> set[MatchingVersion]:
        """Return the matching versions that a write replaced, or that its writer had read."""
        reads = list(write.reads)
        for turn in write.turns:
            reads.extend(_reads_up_to(turn))
        seen = self._matches_among(reads)
        if version.previous is not None:
            seen.add(version.previous)
        return seen

    def _matches_among(self, reads: Iterable[Read]) -> set[MatchingVersion]:
        seen = set()
        for read in reads:
            match = self._cache.known_match(read)
            if match is not None:
                seen.add(match)
        return seen

    async def threads(self) -> dict[ThreadHistory, AffectedThread]:
        """Return the threads that were reached or found, with those that were told first."""
        threads = []
        for history in self._reached_by_thread | self._unconnected:
            turns = self._reached_by_thread.get(history, [])
            threads.append((history, await self._affected_thread(history, turns)))
        threads.sort(key=lambda pair: (pair[1].exposure != "told", pair[1].agent_id))
        return dict(threads)

    async def _affected_thread(
        self, history: ThreadHistory, turns: list[ThreadTurn]
    ) -> AffectedThread:
        versions_read: set[int] = set()
        for turn in turns:
            versions_read.update(self._spread.versions_read.get(turn, ()))
        for loss in history.losses:
            self._cache.gaps.add_loss(loss, history.agent.agent_id)
        needs_verdicts = self._needs_verdicts(turns)
        shown = await examine_thread(self._cache, history, turns, needs_verdicts=needs_verdicts)
        if unconnected := self._unconnected.get(history):
            shown.add_unconnected(await examine_thread(self._search.cache, history, unconnected))
            if unconnected[0].has_unknown_reads:
                self._cache.note_unknown_reads(unconnected[0])
        self.other_tools.update(shown.other_tools)
        customers = await self._cache.threads.customers_of_thread(history)
        return AffectedThread(
            namespace=history.agent.namespace,
            agent_id=history.agent.agent_id,
            thread_id=history.thread_id,
            users=user_ids(customers),
            customer_ids=customers,
            exposure=shown.exposure,
            answers=tuple(sorted(shown.answers, key=answer_order)),
            drafts=tuple(shown.drafts),
            read=tuple(sorted(versions_read)),
            is_origin=not self._origin_turns.isdisjoint(turns),
            is_uncertain=history in self._uncertain or history in self._unconnected,
            unconfirmed_answers=tuple(sorted(shown.unconfirmed_answers, key=answer_order)),
            is_erased=history.is_erased,
        )


def _reads_up_to(turn: ThreadTurn) -> list[Read]:
    """Return what a turn and the earlier turns of its thread have read."""
    reads: list[Read] = []
    for earlier_turn in turn.with_earlier_turns():
        reads.extend(earlier_turn.reads)
    return reads


def _is_same_fact(own_sources: set[Hashable], wrong_sources: set[Hashable]) -> bool:
    if len(wrong_sources) > 1:
        return False  # The start has several sources, and any of them may be the wrong one.
    return own_sources.issubset(wrong_sources)


async def _copy_of(
    cache: TraceCache,
    version: MatchingVersion,
    deciders: set[DecidedBy],
    *,
    hops: int | None,
    is_uncertain: bool,
    writer: ThreadTurn | None = None,
    sources: tuple[int, ...] = (),
) -> Copy:
    if writer is not None:
        thread = writer.thread.agent_id
    else:
        thread = version.stored.metadata.extra.get("thread_id", "")
    written_at: datetime | None = version.stored.committed_at
    if version.is_imported:
        written_at = await cache.history.update_time(version.reference)
    return Copy(
        namespace=version.address.namespace,
        agent_id=version.address.agent_id,
        key=version.address.key,
        name=version.name,
        version=version.stored.version,
        commit_ts=version.commit_ts,
        value=version.stored.value,
        committed_at=written_at,
        is_current=version.is_current,
        thread=thread,
        hops=hops,
        sources=sources,
        is_uncertain=is_uncertain,
        is_guess=deciders == {"judge"},
        is_imported=version.is_imported,
    )
