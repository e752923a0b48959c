"""Lists the distinct sentences of a trace, and the texts about which to ask a person. No I/O.

A question shows a whole text, because a sentence alone often cannot be decided, and because most
texts are innocent as a whole. Its answer is kept as a verdict on each sentence. So a memory that
grows by one sentence keeps the verdicts on the others, and a repair knows what to change.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from statehouse.conversations._text.sentences import is_question
from statehouse.provenance._verdicts.matching import JudgedSentence, Matcher
from statehouse.provenance._walk.paths import PlacedText
from statehouse.provenance._walk.ranking import Ranking
from statehouse.provenance.model import Counts, Place, Question, QuestionSentence, Sentence

CONTEXT_CHARS_MAX: Final = 200
_REPLIES_TO_CHARS_MAX: Final = 2000
_QUESTION_ID_CHARS: Final = 24
"""It differs from the length of a sentence's id, so that one is never taken for the other."""


@dataclass(slots=True)
class _Occurrences:
    """Where a sentence occurs. `shown` is the occurrence with the strongest evidence."""

    shown: JudgedSentence
    text: PlacedText
    places: set[Place]
    is_rejected_somewhere: bool = False


def list_sentences(
    on_paths: Iterable[PlacedText], found_by_search: Iterable[PlacedText], source_ids: set[str]
) -> list[Sentence]:
    """Return each distinct sentence once.

    Args:
        on_paths: The texts on the recorded paths. All their sentences are listed.
        found_by_search: Other texts. Only sentences with the words or the claim are listed.
        source_ids: The sentences that an origin may have reworded.
    """
    by_id: dict[str, _Occurrences] = {}
    for text in on_paths:
        for sentence in text.sentences:
            _add_occurrence(by_id, sentence, text)
    for text in found_by_search:
        for sentence in text.sentences:
            if sentence.states or sentence.span.occurrences or text.is_excerpt:
                _add_occurrence(by_id, sentence, text)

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
            replies_to=shortened_message(occurrences.text.replies_to),
            place=occurrences.text.place,
            count=len(occurrences.places),
            may_be_source=sentence_id in source_ids,
            is_disputed=shown.by == "judge"
            and bool(shown.states)
            and occurrences.is_rejected_somewhere,
        )
        sentences.append(listed)
    return sentences


def _add_occurrence(
    by_id: dict[str, _Occurrences], sentence: JudgedSentence, text: PlacedText
) -> None:
    if sentence.span.id not in by_id:
        by_id[sentence.span.id] = _Occurrences(shown=sentence, text=text, places=set())
    known = by_id[sentence.span.id]
    known.places.add(text.place)
    if sentence.states is False:
        known.is_rejected_somewhere = True
    if _evidence(sentence) > _evidence(known.shown):
        known.shown, known.text = sentence, text


def _evidence(sentence: JudgedSentence) -> int:
    """Order the occurrences of a sentence, which a judge may have decided differently.

    One yes makes the sentence confirmed. It is rejected only if no occurrence is left unchecked.
    """
    if sentence.states:
        return 2 if sentence.by == "words" else 3
    return 1 if sentence.states is None else 0


def without_mere_questions(
    texts: Iterable[PlacedText], sentences: Sequence[Sentence], source_ids: set[str]
) -> list[Sentence]:
    """Leave out the messages in which a user only asks something, such as "How do I clean it?".

    They are neither copies nor answers, and are shown with the answers to them. One stays if it has
    the words or a verdict, or if an origin may have taken the claim from it.
    """
    kept_ids = source_ids | {item.id for item in sentences if item.by != "nobody"}
    for text in texts:
        if text.place.role != "user" or not all(is_question(item.text) for item in text.sentences):
            kept_ids.update(item.span.id for item in text.sentences)
    return [sentence for sentence in sentences if sentence.id in kept_ids]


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


def shortened_message(text: str) -> str:
    """Return a message to show as context. A long one usually asks at its beginning or its end."""
    if len(text) <= _REPLIES_TO_CHARS_MAX:
        return text
    half = _REPLIES_TO_CHARS_MAX // 2
    return f"{text[:half]} [...] {text[-half:]}"


def list_questions(
    matcher: Matcher,
    texts: Iterable[PlacedText],
    sentences: Sequence[Sentence],
    ranking: Ranking,
    settled_ids: set[str],
) -> tuple[Question, ...]:
    """Return a question for each distinct text with something to decide, the likeliest first.

    Args:
        matcher: Has the verdicts.
        texts: The texts of the trace.
        sentences: The result of `list_sentences` for those texts.
        ranking: Orders the texts, and guesses which of their sentences are wrong.
        settled_ids: The sentences that need no question.
    """
    to_decide = {}
    for sentence in sentences:
        is_harmless_guess = sentence.states is False and not sentence.may_be_source
        if sentence.id not in settled_ids and sentence.by != "person" and not is_harmless_guess:
            to_decide[sentence.id] = sentence

    equal_texts: dict[tuple[str, ...], dict[Place, PlacedText]] = {}
    for text in texts:
        sentence_ids = tuple(sentence.span.id for sentence in text.sentences)
        if not to_decide.keys().isdisjoint(sentence_ids):
            equal_texts.setdefault(sentence_ids, {}).setdefault(text.place, text)

    ranked = []
    for sentence_ids, by_place in equal_texts.items():
        text = next(iter(by_place.values()))
        undecided = [to_decide[name] for name in sentence_ids if name in to_decide]
        whole_text, parts = _as_one_text(matcher, text, ranking, settled_ids)
        question = Question(
            id=hashlib.sha256("".join(sentence_ids).encode()).hexdigest()[:_QUESTION_ID_CHARS],
            text=whole_text,
            replies_to=shortened_message(text.replies_to),
            sentences=parts,
            place=text.place,
            count=len(by_place),
            may_be_source=any(sentence.may_be_source for sentence in undecided),
            is_disputed=any(sentence.is_disputed for sentence in undecided),
        )
        if any(equal.is_excerpt for equal in by_place.values()):
            ranked.append((ranking.priority_of_excerpt(undecided[0]), question))
        else:
            ranked.append((ranking.priority(undecided), question))
    ranked.sort(key=lambda pair: pair[0], reverse=True)
    return tuple(question for _, question in ranked)


def _as_one_text(
    matcher: Matcher, text: PlacedText, ranking: Ranking, settled_ids: set[str]
) -> tuple[str, tuple[QuestionSentence, ...]]:
    """Return the strings of a message or a value as the lines of one text, and its sentences."""
    whole_text, sentences, starts = _joined_strings(matcher, text)
    suggested_ids = ranking.likely_wrong(sentences, is_answer=text.place.role == "assistant")
    parts = []
    for sentence, start in zip(sentences, starts, strict=True):
        part = QuestionSentence(
            id=sentence.span.id,
            text=sentence.text,
            start=start,
            states=sentence.states,
            by=sentence.by,
            is_open=sentence.span.id not in settled_ids and sentence.by != "person",
            is_suggested=sentence.span.id in suggested_ids,
        )
        parts.append(part)
    return whole_text, tuple(parts)


def _joined_strings(
    matcher: Matcher, text: PlacedText
) -> tuple[str, list[JudgedSentence], list[int]]:
    """Return a question's text, its sentences, and where each of them starts."""
    if text.is_excerpt:
        return text.sentences[0].text, text.sentences, [0]
    strings, sentences, starts = [], [], []
    offset = 0
    for string, replies_to in matcher.splitter.strings_in_context(text.value):
        for sentence in matcher.sentences_of(string, replies_to):
            sentences.append(sentence)
            starts.append(offset + sentence.span.start)
        strings.append(string)
        offset += len(string) + len("\n")
    return "\n".join(strings), sentences, starts
