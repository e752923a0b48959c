"""Lists the texts on the recorded paths: those that may state the claim because of what was read.

Between the start and the origins, these are the messages of each turn, and the versions that were
read. From the origins forward, they are the messages of each reached turn, and the versions that
were written. A memory may state the claim in other words before or after a matching version, so the
version before its first match and all later ones are included too.

Apart from the answers that `walk.py` and `word_search.py` add, nothing else is sent to a judge.
That keeps the work small, and it is why a wrong guess about an unrelated memory cannot become the
origin.
"""

from typing import Any, NamedTuple

from statehouse.conversations._attribution.attribution import CORRECTION, Key
from statehouse.memories import store_layout as layout
from statehouse.models.history import KeyVersion
from statehouse.provenance._history.turns import ThreadTurn, TurnMessage
from statehouse.provenance._history.versions import address_of
from statehouse.provenance._verdicts.matching import JudgedSentence, Reply
from statehouse.provenance._walk.origins import OriginSearch
from statehouse.provenance._walk.spread import SpreadSearch
from statehouse.provenance._walk.trace_cache import TraceCache
from statehouse.provenance.model import Place


class PlacedText(NamedTuple):
    """A message or the value of a version, as one walk sees it.

    Attributes:
        place: Where it is.
        value: The message or the value.
        sentences: Its sentences, with the verdicts of that walk.
        turn: Its turn, if the walk knows that.
        is_excerpt: Whether it is just one sentence of a message, which only a search has found.
    """

    place: Place
    value: Any
    sentences: list[JudgedSentence]
    turn: ThreadTurn | None = None
    is_excerpt: bool = False

    @property
    def replies_to(self) -> str:
        """The message before it. For a version or a tool's result, the one that began its turn."""
        if isinstance(self.value, Reply):
            return self.value.replies_to
        return self.turn.question if self.turn else ""


async def texts_on_paths(
    cache: TraceCache, backward: OriginSearch, forward: SpreadSearch
) -> list[PlacedText]:
    """Return the messages and versions that a walk came across, each once."""
    texts: list[PlacedText] = []
    for turn in backward.turns | forward.reached:
        for item in turn.messages:
            if not cache.is_mere_option(item):
                texts.append(placed_message(cache, turn, item))

    values: dict[Place, Any] = {}
    for version in await cache.history.read_values([*backward.reads, *forward.written]):
        values[_place_of(address_of(version), version.version, version.commit_ts)] = version.value
    first_commits: dict[Key, int] = {}
    matches = forward.followed | forward.pending
    for match in sorted(matches, key=lambda match: (match.commit_ts, match.address)):
        values[_place_of(match.address, match.stored.version, match.commit_ts)] = match.stored.value
        first_commits.setdefault(match.address, match.commit_ts)
    for address, commit_ts in first_commits.items():
        history = await cache.history.key_history(address, cache.end_ts)
        for stored in _versions_around(history, commit_ts):
            values[_place_of(address, stored.version, stored.commit_ts)] = stored.value
    for place, value in values.items():
        writer = forward.writers.get((place.namespace, place.commit_ts))
        sentences = list(cache.matcher.sentences_in(value))
        texts.append(PlacedText(place, value, sentences, writer))
    return texts


async def texts_left_by_repairs(cache: TraceCache, forward: SpreadSearch) -> list[PlacedText]:
    """Return the versions that repairs wrote to the memories which once stated the claim.

    The repair of another fact may have left this one in place. A person's verdict on the sentence
    still applies there, but a judge's holds for one exact text, so it has to see the new one.
    """
    texts = []
    for address in sorted({match.address for match in forward.followed | forward.pending}):
        for stored in await cache.history.key_history(address, cache.end_ts):
            if stored.exists and not stored.attached and CORRECTION in stored.metadata.extra:
                place = _place_of(address, stored.version, stored.commit_ts)
                sentences = list(cache.matcher.sentences_in(stored.value))
                texts.append(PlacedText(place, stored.value, sentences))
    return texts


def answers_of(cache: TraceCache, turn: ThreadTurn) -> list[PlacedText]:
    """Return what the assistant said in a turn, including its calls, which may send an answer."""
    answers = []
    for item in turn.messages:
        is_from_assistant = item.message.role == "assistant" and not item.is_input
        if is_from_assistant or item.is_answer or item.may_be_shown:
            answers.append(placed_message(cache, turn, item))
    return answers


def placed_message(cache: TraceCache, turn: ThreadTurn, item: TurnMessage) -> PlacedText:
    """Return a message of a turn, with its place and its sentences."""
    thread_id = cache.threads.history_of(turn).thread_id
    place = Place("message", thread_id, *turn.thread, item.commit_ts, item.message.role)
    sentences = list(cache.matcher.sentences_in(item.content))
    return PlacedText(place, item.content, sentences, turn)


async def texts_found_by_search(cache: TraceCache) -> list[PlacedText]:
    """Return all versions of the memories that ever had the words or the claim."""
    addresses = {version.address for version in cache.matches}
    for namespace in cache.searched_namespaces:
        for _, address in await cache.history.versions_with_words(namespace):
            addresses.add(address)
    texts = []
    for address in sorted(addresses):
        for stored in await cache.history.key_history(address, cache.end_ts):
            if stored.exists and not stored.attached:
                place = _place_of(address, stored.version, stored.commit_ts)
                sentences = list(cache.matcher.sentences_in(stored.value))
                texts.append(PlacedText(place, stored.value, sentences))
    return texts


def _versions_around(history: list[KeyVersion], commit_ts: int) -> list[KeyVersion]:
    """Return the last value of a key before a commit, and its values from then on."""
    earlier, later = [], []
    for stored in history:
        # Skip a repair's version: its sentences are from the previous one, or from the operator.
        is_repair = CORRECTION in stored.metadata.extra
        if not stored.exists or stored.attached or is_repair:
            continue
        if stored.commit_ts < commit_ts:
            earlier = [stored]
        else:
            later.append(stored)
    return earlier + later


def _place_of(address: Key, version: int, commit_ts: int) -> Place:
    return Place(
        kind="memory",
        name=layout.memory_name(address.agent_id, address.key),
        namespace=address.namespace,
        agent_id=address.agent_id,
        commit_ts=commit_ts,
        key=address.key,
        version=version,
    )
