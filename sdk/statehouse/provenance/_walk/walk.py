"""One pass through history under one set of verdicts: back to the origins, and then forward.

A fact need not have a single chain of copies. A model that misreads "Shipping to Canada costs $15"
tells Ohio and Texas that they pay $15, and no wrong memory connects the two answers. So a walk has
these steps:

1. Go back from the start, and forward from all that this came across.
2. Do the same from each text that a person has confirmed, unless the walk already explains it.
3. If a model made the fact up, it may have misread a true memory. So ask about the answers of the
   other threads that read the same memories. Their customers count as told only after a verdict.
4. Search the threads for the words, and for the confirmed wordings.

Steps 2 to 4 can each give the others more to do, so they repeat until nothing is added.
"""

from collections.abc import Iterable
from itertools import islice

from statehouse.models.events import Read
from statehouse.provenance._history.turns import ThreadTurn, TurnMessage
from statehouse.provenance._walk.likely_sources import LikelySources
from statehouse.provenance._walk.origins import OriginSearch, misread_memories
from statehouse.provenance._walk.paths import PlacedText, answers_of, texts_on_paths
from statehouse.provenance._walk.spread import SpreadSearch, turns_behind
from statehouse.provenance._walk.trace_cache import MatchingVersion, TraceCache
from statehouse.provenance._walk.word_search import WordSearch


class Walk:
    """Follows the steps at the top of this module.

    Args:
        cache: Has the verdicts, and reads history.
        start: Where the trace starts.
        may_scan: False to follow only the readers that an earlier walk has found.

    Attributes:
        backward: The search for the origins.
        forward: The search for the copies and their readers.
        from_start: The turns that recorded reads connect to the start.
        search: The threads that have the words.
        likely_sources: After `run`, the tools and the prompt from which threads have the text.
        texts: After `run`, the messages and versions that it came across.
    """

    def __init__(
        self, cache: TraceCache, start: ThreadTurn | MatchingVersion, *, may_scan: bool
    ) -> None:
        self.cache = cache
        self.start = start
        self.backward = OriginSearch(cache)
        self.forward = SpreadSearch(cache, may_scan=may_scan)
        self.from_start: set[ThreadTurn] = set()
        self.search = WordSearch(cache, self.forward, may_scan=may_scan)
        self.likely_sources = LikelySources(cache, self.forward, self.search)
        self.texts: list[PlacedText] = []
        self._may_scan = may_scan
        self._considered: set[TurnMessage | MatchingVersion] = set()
        self._misread: set[Read] = set()
        self._pending_misread: set[Read] = set()
        self._other_readers: dict[ThreadTurn, None] = {}

    @property
    def pending(self) -> int:
        """The number of versions and wordings that were not followed, as `may_scan` is False."""
        return len(self.forward.pending) + len(self._pending_misread) + len(self.search.pending)

    async def run(self, confirmed: Iterable[ThreadTurn | Read]) -> None:
        """Fill in the attributes.

        Args:
            confirmed: The turns and versions in which a person has confirmed a text. The present
                verdicts may leave no path to them.
        """
        places = list(confirmed)
        turns = [place for place in places if isinstance(place, ThreadTurn)]
        await self.cache.matching_among(place for place in places if isinstance(place, Read))

        await self._follow(self.start)
        self.from_start = set(self.forward.reached)
        has_grown = True
        while has_grown:
            # A judge's guesses come last. Otherwise one could lead to a text that a person has
            # confirmed, and the walk would then not look for that text's own origin.
            has_grown = (
                await self._follow_confirmed(turns)
                or await self._find_other_readers()
                or await self.search.run()
                or await self._follow_guesses()
            )

        await self.likely_sources.load()
        self.texts = await texts_on_paths(self.cache, self.backward, self.forward)
        for turn in self._other_readers:
            if turn not in self.backward.turns and turn not in self.forward.reached:
                self.texts.extend(answers_of(self.cache, turn))

    async def _follow(self, start: ThreadTurn | MatchingVersion) -> None:
        """Go back from a turn or a version, and then find everything that the text reached.

        The way forward starts from all that the way back came across, and not only from the
        origins. Otherwise a gap in history could lose a thread or a version that is already known.
        """
        backward, forward = self.backward, self.forward
        known_origins, known_readers = len(backward.origins), len(backward.reading_turns)
        await backward.run(start)
        for point in islice(backward.origins.values(), known_origins, None):
            if point.turn is not None:
                forward.add_turn(point.turn, has_text_from=point.commit_ts)
        for turn in islice(backward.reading_turns, known_readers, None):
            forward.add_turn(turn, has_text_from=turn.commits[-1])
        # The oldest comes first, so that the node's scan for its readers also covers the others.
        unlinked = backward.visited - forward.linked
        forward.add_versions(sorted(unlinked, key=lambda version: version.commit_ts))
        await forward.run()

    async def _follow_confirmed(self, earlier_turns: list[ThreadTurn]) -> bool:
        """Start again from the confirmed texts that nothing explains. Return whether it did."""
        texts: dict[TurnMessage | MatchingVersion, ThreadTurn | MatchingVersion] = {
            item: item for item in self.cache.matches if self._is_confirmed(item.stored.value)
        }
        unconnected = self.search.unconnected_turns()
        for turn in (*self.forward.reached, *self._other_readers, *earlier_turns, *unconnected):
            for mention in self.cache.mentions(turn):
                if self._is_confirmed(mention.content):
                    texts[mention] = turn

        has_followed = False
        # The oldest comes first, because the way forward from it may explain the later ones.
        for text in sorted(texts, key=lambda text: text.commit_ts):
            if text not in self._considered and not await self._is_explained(text, texts[text]):
                await self._follow(texts[text])
                has_followed = True
            self._considered.add(text)
        return has_followed

    def _is_confirmed(self, value: object) -> bool:
        return "person" in self.cache.matcher.deciders_of(value)

    async def _is_explained(
        self, text: TurnMessage | MatchingVersion, place: ThreadTurn | MatchingVersion
    ) -> bool:
        """Return whether the walk already shows how the fact got into a text.

        Going back from such a text would only add all else that its turn read to the questions.
        """
        if isinstance(text, MatchingVersion) or isinstance(place, MatchingVersion):
            return text in self.forward.linked
        if place not in self.forward.reached:
            return False
        # A model's message is assumed to repeat what its turn read. A user's message or a tool's
        # result may have brought the fact in independently.
        is_from_outside = text.is_input or text.message.role == "tool"
        return not (is_from_outside and await self.backward.is_origin(place, text))

    async def _find_other_readers(self) -> bool:
        """Find the other readers of memories that a model may have misread (step 3).

        Return whether there were any such memories that this walk had not yet examined.
        """
        versions: set[Read] = set()
        for point in self.backward.origins.values():
            read = await misread_memories(self.cache, point, self.start)
            # If two turns made up the same fact, a memory that both read explains that. Adding all
            # else that the second read would lead from reader to reader through the whole store.
            if self._misread.isdisjoint(read):
                self._misread.update(read)
                versions.update(read)

        history = self.cache.history
        in_order = sorted(versions, key=lambda version: (version.commit_ts, version.key))
        if self._may_scan:
            await history.scan_for_all_readers(in_order)
        for version in in_order:
            readers = history.known_readers(version)
            if readers is None:
                self._pending_misread.add(version)
                self.cache.gaps.add("pending")
                continue
            for turn in await turns_behind(self.cache, readers):
                all_turns = self.cache.threads.history_of(turn).turns
                self._other_readers.update(dict.fromkeys(all_turns[all_turns.index(turn) :]))
        return bool(versions)

    async def _follow_guesses(self) -> bool:
        """Go forward from what only a judge has confirmed. Return whether that led anywhere."""
        forward = self.forward
        size_before = len(forward.reached), len(forward.linked)
        for turn in (*self._other_readers, *self.search.unconnected_turns()):
            for answer in answers_of(self.cache, turn):
                if "judge" in self.cache.matcher.deciders_of(answer.value):
                    forward.add_turn(turn, has_text_from=answer.place.commit_ts)
        await forward.run()
        await forward.follow_guessed()
        return (len(forward.reached), len(forward.linked)) != size_before
