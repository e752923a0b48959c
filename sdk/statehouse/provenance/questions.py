"""Lists the distinct sentences of a trace, and ranks those that a person should decide. No I/O.

A reworded sentence usually keeps some rare words. So a question's score is its highest cosine
similarity to a confirmed sentence, with each word weighted by its inverse document frequency
(Salton and Buckley, 1988). The ranking only orders the questions. It never decides one.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from statehouse._text_matching import WORD
from statehouse.provenance.matching import JudgedSentence, Matcher
from statehouse.provenance.model import Counts, Place, Sentence
from statehouse.provenance.paths import PlacedText

CONTEXT_CHARS_MAX: Final = 200
_STEM_CHARS: Final = 5
"""Only the beginning of a word counts, so that `returns` and `returned` are the same."""
_EXAMPLES_MAX: Final = 100
"""A question is compared with at most this many sentences, which keeps the ranking linear."""
_CORPUS_SENTENCES_MIN: Final = 500
"""A short trace cannot show that a word is rare, so it counts as having this many sentences."""
_SOURCE_BONUS: Final = 0.4
"""For a sentence before an unknown origin: one of these few is probably the way back."""
_SUSPECT_BONUS: Final = 0.5
"""For a sentence that occurs only in texts where the claim is expected. See `PlacedText`."""
_MATCH_SCORE_WHILE_OPEN: Final = 0.3
"""For a match of the words or a disputed sentence, while an origin is unknown. Afterwards they come
first, because until they are decided they count as copies and may be repaired."""
_LIKE_REJECTED_FACTOR: Final = 0.3
"""For a sentence that resembles a rejected one more than any confirmed one. After a no to "Order 12
can be returned for 30 days", the same sentence about order 34 should not be the next question."""


@dataclass(slots=True)
class _Occurrences:
    """Where a sentence occurs. `shown` is the occurrence with the strongest evidence."""

    shown: JudgedSentence
    place: Place
    places: set[Place]
    is_rejected_somewhere: bool = False


def list_sentences(
    matcher: Matcher,
    on_paths: Iterable[PlacedText],
    found_by_search: Iterable[PlacedText],
    source_ids: set[str],
) -> list[Sentence]:
    """Return each distinct sentence once.

    Args:
        matcher: Has the verdicts.
        on_paths: The texts on the recorded paths. All their sentences are listed.
        found_by_search: Other texts. Only sentences with the words or the claim are listed.
        source_ids: The sentences that an origin may have reworded.
    """
    by_id: dict[str, _Occurrences] = {}
    for text in on_paths:
        for sentence in matcher.sentences_in(text.value):
            _add_occurrence(by_id, sentence, text.place)
    for text in found_by_search:
        for sentence in matcher.sentences_in(text.value):
            if sentence.states or sentence.span.occurrences:
                _add_occurrence(by_id, sentence, text.place)

    sentences = []
    for sentence_id, occurrences in by_id.items():
        shown = occurrences.shown
        start, end = shown.span.start, shown.span.end
        listed = Sentence(
            id=sentence_id,
            text=shown.text,
            states=shown.states,
            by=shown.by,
            before=shown.string[max(start - CONTEXT_CHARS_MAX, 0) : start],
            after=shown.string[end : end + CONTEXT_CHARS_MAX],
            place=occurrences.place,
            count=len(occurrences.places),
            may_be_source=sentence_id in source_ids,
            is_disputed=shown.by == "judge"
            and bool(shown.states)
            and occurrences.is_rejected_somewhere,
        )
        sentences.append(listed)
    return sentences


def _add_occurrence(by_id: dict[str, _Occurrences], sentence: JudgedSentence, place: Place) -> None:
    if sentence.span.id not in by_id:
        by_id[sentence.span.id] = _Occurrences(shown=sentence, place=place, places=set())
    known = by_id[sentence.span.id]
    known.places.add(place)
    if sentence.states is False:
        known.is_rejected_somewhere = True
    if _evidence(sentence) > _evidence(known.shown):
        known.shown, known.place = sentence, place


def _evidence(sentence: JudgedSentence) -> int:
    """Order the occurrences of a sentence, which a judge may have decided differently.

    One yes makes the sentence confirmed. It is rejected only if no occurrence is left unchecked.
    """
    if sentence.states:
        return 2 if sentence.by == "words" else 3
    return 1 if sentence.states is None else 0


def count_sentences(sentences: Sequence[Sentence]) -> Counts:
    """Return how many are confirmed, rejected and unchecked."""
    by_state = Counter(sentence.states for sentence in sentences)
    by_decider = Counter(sentence.by for sentence in sentences)
    return Counts(
        confirmed=by_state[True],
        rejected=by_state[False],
        unchecked=by_state[None],
        matched=by_decider["words"],
        guessed=by_decider["judge"],
    )


def _suspicion_of(matcher: Matcher, texts: Iterable[PlacedText]) -> dict[str, float]:
    """Return, by id, the share of a sentence's texts in which the claim is expected but not found.

    A greeting is also in many other texts, so its share is small.
    """
    totals: Counter[str] = Counter()
    suspects: Counter[str] = Counter()
    for text in texts:
        sentence_ids = {sentence.span.id for sentence in matcher.sentences_in(text.value)}
        totals.update(sentence_ids)
        if text.is_suspect and not matcher.is_in(text.value):
            suspects.update(sentence_ids)
    return {
        sentence_id: count / (totals[sentence_id] + 1) for sentence_id, count in suspects.items()
    }


def rank_questions(
    matcher: Matcher,
    on_paths: Iterable[PlacedText],
    sentences: Sequence[Sentence],
    settled_ids: set[str],
) -> tuple[Sentence, ...]:
    """Return the sentences that nobody has judged, except the settled ones, the likeliest first."""
    stems = {sentence.id: _stems_of(sentence.text) for sentence in sentences}
    weights = _weights_of(list(stems.values()))
    questions, confirmed, rejected = [], [], []
    for sentence in sentences:
        is_question = sentence.by in ("nobody", "words") and sentence.id not in settled_ids
        if is_question or sentence.is_disputed:
            questions.append(sentence)
        if sentence.states and not sentence.is_disputed:
            confirmed.append(stems[sentence.id])
        elif sentence.by == "person":
            rejected.append(stems[sentence.id])
    like_confirmed = _Examples(confirmed, weights)
    like_rejected = _Examples(rejected, weights)

    suspicion = _suspicion_of(matcher, on_paths)
    is_origin_open = any(sentence.may_be_source for sentence in questions)

    def score(sentence: Sentence) -> float:
        similarity = like_confirmed.highest_similarity(stems[sentence.id])
        if sentence.states:
            # These are followed anyway, so they can wait until the way back has been found.
            return _MATCH_SCORE_WHILE_OPEN if is_origin_open else 1 + similarity
        total = similarity + _SUSPECT_BONUS * suspicion.get(sentence.id, 0)
        if sentence.may_be_source:
            total += _SOURCE_BONUS
        if like_rejected.highest_similarity(stems[sentence.id]) > similarity:
            total *= _LIKE_REJECTED_FACTOR
        return total

    return tuple(sorted(questions, key=score, reverse=True))


def _stems_of(text: str) -> tuple[str, ...]:
    return tuple(dict.fromkeys(word[:_STEM_CHARS] for word in WORD.findall(text.casefold())))


def _weights_of(sentences: Sequence[tuple[str, ...]]) -> dict[str, float]:
    """Return the square of each stem's inverse document frequency."""
    frequencies: Counter[str] = Counter()
    for stems in sentences:
        frequencies.update(stems)
    corpus_size = max(len(sentences) + 1, _CORPUS_SENTENCES_MIN)
    return {stem: math.log(corpus_size / count) ** 2 for stem, count in frequencies.items()}


class _Examples:
    """Some sentences, indexed by their stems."""

    def __init__(self, examples: Sequence[tuple[str, ...]], weights: dict[str, float]) -> None:
        self._weights = weights
        self._lengths: list[float] = []
        self._examples_by_stem: dict[str, list[int]] = defaultdict(list)
        for index, stems in enumerate(examples[:_EXAMPLES_MAX]):
            self._lengths.append(self._length(stems))
            for stem in stems:
                self._examples_by_stem[stem].append(index)

    def _length(self, stems: tuple[str, ...]) -> float:
        return math.sqrt(sum(self._weights[stem] for stem in stems))

    def highest_similarity(self, stems: tuple[str, ...]) -> float:
        """Return a sentence's cosine similarity to the nearest example, from 0 to 1."""
        products: dict[int, float] = defaultdict(float)
        for stem in stems:
            for index in self._examples_by_stem.get(stem, ()):
                products[index] += self._weights[stem]
        if not products:
            return 0.0
        highest = max(product / self._lengths[index] for index, product in products.items())
        return highest / self._length(stems)
