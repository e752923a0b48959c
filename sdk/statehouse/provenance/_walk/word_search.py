"""Searches the threads for the traced words, and for each wording that a person has confirmed.

Recorded reads lead only to the threads that got a fact from a memory. This finds the others: those
that have it from the prompt or from a tool, and those that were imported or record no reads.

Words alone are not proof. "Your sofa cost 1000 dollars" has the words of a wrong limit. So a turn
that only this search finds is *unconnected*: its answers do not count as told, nothing is followed
from it, and only its sentences with the words are asked about. Once one of those is confirmed, the
walk goes on from that turn.
"""

from collections.abc import Iterator

from statehouse._values.text_matching import is_only_punctuation
from statehouse.conversations._text.wording import Wording
from statehouse.provenance._history.cache import SearchHits
from statehouse.provenance._history.turns import Agent, ThreadHistory, ThreadTurn, TurnMessage
from statehouse.provenance._verdicts.matching import QUOTATION_CHARS_MIN, searched_part
from statehouse.provenance._walk.paths import PlacedText, placed_message
from statehouse.provenance._walk.spread import SpreadSearch
from statehouse.provenance._walk.trace_cache import TraceCache


class WordSearch:
    """Finds the turns that have the words.

    Args:
        cache: What the walk knows.
        spread: What recorded reads lead to.
        may_scan: False to search for no wording that an earlier walk has not searched for.

    Attributes:
        cache: The cache for the unconnected turns. Its matcher is `Matcher.for_search`.
        pending: The wordings that it did not search for, because it may not scan.
    """

    def __init__(self, cache: TraceCache, spread: SpreadSearch, *, may_scan: bool) -> None:
        self._walk_cache = cache
        self._spread = spread
        self._may_scan = may_scan
        self.cache = TraceCache(cache.history, cache.matcher.for_search())
        self.pending: set[str] = set()
        self._hits: dict[SearchHits, None] = {}
        self._threads: dict[Agent, list[ThreadHistory]] = {}

    async def run(self) -> bool:
        """Search for what has been confirmed so far. Return whether that found anything new."""
        cache, history = self._walk_cache, self._walk_cache.history
        size_before = len(self._threads), len(cache.matches)
        words, wordings = cache.matcher.splitter.words, self._confirmed_wordings()
        # A store may be in another namespace than the threads that use it.
        namespaces = {turn.thread.namespace for turn in self._spread.reached}
        for namespace in sorted(namespaces | cache.searched_namespaces):
            await history.search_threads(namespace, [words])
            if self._may_scan:
                await history.search_threads(namespace, wordings)
            for text in (words, *wordings):
                if hits := history.known_hits(namespace, text):
                    self._hits[hits] = None
                else:
                    self.pending.add(text)
                    cache.gaps.add("pending")

        for hits in self._hits:
            await cache.matching_among(hits.other_versions)
            skipped = {agent for agent in hits.beyond_limit if agent not in cache.threads}
            agents = [agent for agent in hits.threads if agent not in skipped]
            cache.threads.expect(agents)
            await cache.threads.load(agents)
            for agent in agents:
                await self.add_thread(agent)
        return (len(self._threads), len(cache.matches)) != size_before

    async def add_thread(self, agent: Agent) -> None:
        """Read a thread that may have the words."""
        self._threads[agent] = await self.cache.threads.generations(agent)

    def _confirmed_wordings(self) -> list[str]:
        cache = self._walk_cache
        values = [version.stored.value for version in cache.matches]
        for turn in self._spread.reached:
            values.extend(mention.content for mention in cache.mentions(turn))
        wordings = set()
        for sentence in cache.matcher.stating(values):
            is_reworded = sentence.by == "person" and not sentence.span.occurrences
            if is_reworded and len(sentence.text) >= QUOTATION_CHARS_MIN:
                # Without its full stop, it is also found inside a longer sentence.
                wordings.add(searched_part(sentence.text).rstrip(".!"))
        return sorted(text for text in wordings if text and not is_only_punctuation(text))

    @property
    def unread(self) -> list[Agent]:
        """The threads that may have the words, and that the limit of the search left out."""
        beyond_limit = {agent for hits in self._hits for agent in hits.beyond_limit}
        return sorted(beyond_limit - self._threads.keys())

    def mentions(self, turn: ThreadTurn) -> list[TurnMessage]:
        """Return the messages with the text of any turn, whether it is reached or not."""
        cache = self._walk_cache if turn in self._spread.reached else self.cache
        return cache.mentions(turn)

    def unconnected(self) -> dict[ThreadHistory, list[ThreadTurn]]:
        """Return each thread's turns that were not reached, from the first with the text on."""
        found: dict[ThreadHistory, list[ThreadTurn]] = {}
        for history, turn in self._unreached_turns():
            mentions = self.cache.mentions(turn)
            has_own_mention = any(not history.is_inherited(item.commit_ts) for item in mentions)
            if has_own_mention or history in found:
                found.setdefault(history, []).append(turn)
        return found

    def unconnected_turns(self) -> list[ThreadTurn]:
        """Return the turns of `unconnected` as one list."""
        return [turn for turns in self.unconnected().values() for turn in turns]

    def excerpts(self) -> list[PlacedText]:
        """Return each sentence with the words in a turn that was not reached, as a text of its own.

        Equal sentences thus make one question, whatever else their messages say. Rejected ones are
        included, so that the trace lists their verdicts. So is an answer's sentence that contains a
        confirmed one, as "Sorry Ben, you will wait three months" does.
        """
        wordings = [Wording(text) for text in self._confirmed_wordings()]
        excerpts = []
        for _, turn in self._unreached_turns():
            for item in turn.messages:
                text = placed_message(self.cache, turn, item)
                for sentence in text.sentences:
                    has_words = bool(sentence.states or sentence.span.occurrences)
                    if not has_words and item.message.role == "assistant":
                        has_words = any(wording.spans(sentence.text) for wording in wordings)
                    if has_words or sentence.by == "person":
                        excerpts.append(text._replace(sentences=[sentence], is_excerpt=True))
        return excerpts

    def _unreached_turns(self) -> Iterator[tuple[ThreadHistory, ThreadTurn]]:
        for generations in self._threads.values():
            for history in generations:
                for turn in history.turns:
                    if turn not in self._spread.reached:
                        yield history, turn
