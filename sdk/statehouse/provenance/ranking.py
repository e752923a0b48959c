"""Orders the questions of a trace, so that a person finds the reworded copies early. No I/O.

The ranking never decides a question. It uses two kinds of evidence:

* The topic. A copy may share no word with any confirmed sentence, as "The top rack is fine" and
  "The jug is dishwasher safe" do. But both answer a question about washing the jug. So a text's
  context is its own words and those of its turn's messages. It is compared with the sum of the
  confirmed texts' contexts, by cosine similarity with inverse document frequencies, as in
  Rocchio's relevance feedback (1971).
* The words. A word is telling if most sentences with it are confirmed, or are on the topic. In
  "Lives in Bern, and was told that the jug is dishwasher safe", "jug" is, and "lives" and "told"
  are not. Each no makes its sentence's words less telling.

The work is linear in the length of the texts.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from statehouse._text_matching import WORD
from statehouse.conversations.sentences import is_question
from statehouse.provenance.matching import JudgedSentence, Matcher
from statehouse.provenance.model import Sentence
from statehouse.provenance.paths import PlacedText
from statehouse.provenance.turns import ThreadTurn

_STEM_CHARS: Final = 5
"""Only the beginning of a word counts, so that `returns` and `returned` are the same."""
_TELLING_WORDS: Final = 3
"""A sentence is scored by so many of its words, since the rest may belong to another fact."""
_ON_TOPIC_CHANCE: Final = 0.5
"""That an unchecked sentence states the claim, in the text that is most clearly on the topic."""
_MATCH_CHANCE: Final = 0.7
"""That a sentence with the traced words does, or one on which a judge contradicts itself."""
_SOURCE_FACTOR: Final = 3
"""For a sentence before an unknown origin: one of these few is probably the way back."""
_WAITING_FACTOR: Final = 0.5
"""For a match of the words while an origin is unknown. It is followed anyway, so it can wait."""
_UNLIKELY_FACTOR: Final = 0.3
"""For a question, and for a user's message, which sets its turn's topic whatever it states."""
_FILLER_FACTOR: Final = 0.3
"""For a sentence that accompanies the claim in some text, as "Happy to help!" does."""

Stems = frozenset[str]


@dataclass(frozen=True, slots=True)
class _Text:
    """A message or a version, with its sentences and the stems of its context."""

    sentences: list[JudgedSentence]
    context: Stems

    @property
    def states_claim(self) -> bool:
        return any(sentence.states for sentence in self.sentences)


def rank_questions(
    matcher: Matcher,
    on_paths: Iterable[PlacedText],
    sentences: Sequence[Sentence],
    *,
    settled_ids: set[str],
    origin_ids: set[str],
) -> tuple[Sentence, ...]:
    """Return the sentences that are disputed or that nobody has judged, the likeliest first.

    Args:
        matcher: Has the verdicts.
        on_paths: The texts on the recorded paths.
        sentences: The trace's distinct sentences, which include all of those texts.
        settled_ids: The sentences that need no question.
        origin_ids: The sentences because of which a message or a write counts as an origin.
    """
    stems = {sentence.id: _stems_of(sentence.text) for sentence in sentences}
    texts = _with_contexts(matcher, on_paths, stems)
    topicality = _topicality(texts)
    filler_ids = _beside_the_claim(texts)
    chances = {sentence.id: _chance_of(sentence, topicality) for sentence in sentences}
    weights = _weigh_stems(stems, chances)
    is_origin_open = any(sentence.may_be_source for sentence in sentences)

    def score(sentence: Sentence) -> float:
        telling = sorted(map(weights.__getitem__, stems[sentence.id]))[-_TELLING_WORDS:]
        value = chances[sentence.id] + sum(telling) / _TELLING_WORDS
        if sentence.states and (sentence.id in origin_ids or sentence.place.role == "user"):
            return value * _SOURCE_FACTOR  # Until it is rejected, it counts as an origin.
        if sentence.states:
            return value * _WAITING_FACTOR if is_origin_open else value
        if is_question(sentence.text):
            value *= _UNLIKELY_FACTOR
        if sentence.id in filler_ids:
            value *= _FILLER_FACTOR
        return value * _SOURCE_FACTOR if sentence.may_be_source else value

    questions = []
    for sentence in sentences:
        is_open = sentence.by in ("nobody", "words") and sentence.id not in settled_ids
        if is_open or sentence.is_disputed or sentence.may_be_source:
            questions.append(sentence)
    return tuple(sorted(questions, key=score, reverse=True))


def _stems_of(text: str) -> Stems:
    return frozenset([word[:_STEM_CHARS] for word in WORD.findall(text.casefold())])


def _with_contexts(
    matcher: Matcher, on_paths: Iterable[PlacedText], stems: dict[str, Stems]
) -> list[_Text]:
    parts = []
    stems_of_turn: dict[ThreadTurn | None, set[str]] = defaultdict(set)
    for text in on_paths:
        sentences = list(matcher.sentences_in(text.value))
        own_stems = Stems().union(*[stems[sentence.span.id] for sentence in sentences])
        parts.append((sentences, own_stems, text.turn))
        if text.place.kind == "message":
            stems_of_turn[text.turn].update(own_stems)
    return [_Text(sentences, own | stems_of_turn[turn]) for sentences, own, turn in parts]


def _beside_the_claim(texts: Sequence[_Text]) -> set[str]:
    """Return the ids of the other sentences in the texts that state the claim."""
    sentence_ids: set[str] = set()
    for text in texts:
        if text.states_claim:
            sentence_ids.update(item.span.id for item in text.sentences if not item.states)
    return sentence_ids


def _topicality(texts: Sequence[_Text]) -> dict[str, float]:
    """Return how much each sentence's texts are on the topic, on average, from 0 to 1.

    The average keeps "Have a good day" low, because it also ends answers on other topics.
    """
    similarities = _similarities_to_confirmed(texts)
    highest = max(similarities, default=0) or 1
    sums: dict[str, float] = defaultdict(float)
    counts: Counter[str] = Counter()
    for text, similarity in zip(texts, similarities, strict=True):
        # A text seldom states a fact twice, so one confirmed sentence clears the others.
        share = 0 if text.states_claim else similarity / highest
        for sentence in text.sentences:
            sums[sentence.span.id] += share
            counts[sentence.span.id] += 1
    return {sentence_id: sums[sentence_id] / count for sentence_id, count in counts.items()}


def _similarities_to_confirmed(texts: Sequence[_Text]) -> list[float]:
    """Return a multiple of each context's cosine similarity to the sum of the confirmed ones."""
    in_all: Counter[str] = Counter()
    in_confirmed: Counter[str] = Counter()
    for text in texts:
        in_all.update(text.context)
        if text.states_claim:
            in_confirmed.update(text.context)
    squares = {stem: math.log((len(texts) + 1) / count) ** 2 for stem, count in in_all.items()}
    products = {stem: square * in_confirmed[stem] for stem, square in squares.items()}

    similarities = []
    for text in texts:
        # Unlike `sum`, `fsum` does not depend on the order of a set.
        length = math.sqrt(math.fsum(map(squares.__getitem__, text.context))) or 1
        similarities.append(math.fsum(map(products.__getitem__, text.context)) / length)
    return similarities


def _chance_of(sentence: Sentence, topicality: dict[str, float]) -> float:
    """Return a rough chance that a sentence states the claim, before its words are weighed."""
    if sentence.by == "words" or sentence.is_disputed:
        return _MATCH_CHANCE
    if sentence.states is not None:
        return 1 if sentence.states else 0
    chance = _ON_TOPIC_CHANCE * topicality.get(sentence.id, 0)
    return chance * _UNLIKELY_FACTOR if sentence.place.role == "user" else chance


def _weigh_stems(stems: dict[str, Stems], chances: dict[str, float]) -> dict[str, float]:
    """Return the share of each stem's sentences that probably state the claim."""
    sums: dict[str, float] = defaultdict(float)
    counts: Counter[str] = Counter()
    for sentence_id, own_stems in stems.items():
        counts.update(own_stems)
        chance = chances[sentence_id]
        for stem in own_stems:
            sums[stem] += chance
    # One more sentence is assumed, so that a single one does not make all its words telling.
    return {stem: sums[stem] / (count + 1) for stem, count in counts.items()}
