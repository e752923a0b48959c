"""Lists and counts the distinct sentences of a trace. No I/O."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from statehouse.provenance.matching import JudgedSentence, Matcher
from statehouse.provenance.model import Counts, Place, Sentence
from statehouse.provenance.paths import PlacedText

CONTEXT_CHARS_MAX: Final = 200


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
