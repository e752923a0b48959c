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

A text is as likely as its likeliest undecided sentence. The work is linear in the length of the
texts.
"""

import functools
import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from statehouse._values.text_matching import WORD
from statehouse.conversations._text.sentences import is_question
from statehouse.provenance._history.turns import ThreadTurn
from statehouse.provenance._verdicts.matching import JudgedSentence, Matcher
from statehouse.provenance._walk.paths import PlacedText
from statehouse.provenance.model import Place, Sentence

_STEM_CHARS: Final = 5
"""Only the beginning of a word counts, so that `returns` and `returned` are the same."""
_TELLING_WORDS: Final = 3
"""Only this many of a sentence's best words are scored, since the rest may be another fact."""
_ON_TOPIC_CHANCE: Final = 0.5
"""The assumed chance that an unchecked sentence states the claim, if it is fully on the topic."""
_MATCH_CHANCE: Final = 0.7
"""The assumed chance for a sentence with the traced words, or with conflicting guesses."""
_SOURCE_FACTOR: Final = 3
"""Raises the score of a sentence that may be the source, so that the origin is found early."""
_WAITING_FACTOR: Final = 0.5
"""Lowers the score of a match while an origin is unknown: the trace follows it without a yes."""
_UNLIKELY_FACTOR: Final = 0.3
"""Lowers the score of questions and users' messages: they are on the topic even if harmless."""
_FILLER_FACTOR: Final = 0.3
"""For a sentence that merely accompanies the claim in some text, as "Happy to help!" does."""
_CONCLUSION: Final = re.compile(
    r"(?:so|therefore|thus|hence|as a result|(?:this|that|which) means)\b", re.IGNORECASE
)
_SUBJECT_CHARS_MIN: Final = 5
"""Shorter words, such as "the", "your" and "with", seldom show what a sentence is about."""

Stems = frozenset[str]


@dataclass(frozen=True, slots=True)
class _Text:
    """A message or a version, with its sentences and the stems of its context."""

    sentences: list[JudgedSentence]
    context: Stems
    is_answer: bool

    @property
    def states_claim(self) -> bool:
        return any(sentence.states for sentence in self.sentences)


class Ranking:
    """Estimates which of a trace's sentences state the claim.

    Args:
        matcher: Has the verdicts.
        on_paths: The texts on the recorded paths.
        sentences: The trace's distinct sentences, which include all of those texts.
        claim: The wrong sentence at which the trace starts.
        origin_ids: The sentences because of which a message or a write counts as an origin.
    """

    def __init__(
        self,
        matcher: Matcher,
        on_paths: Iterable[PlacedText],
        sentences: Sequence[Sentence],
        *,
        claim: str,
        origin_ids: set[str],
    ) -> None:
        self._origin_ids = origin_ids
        self._is_origin_open = any(sentence.may_be_source for sentence in sentences)
        self._subject = {stem for stem in _stems_of(claim) if len(stem) >= _SUBJECT_CHARS_MIN}
        self._numbers = set(filter(str.isdigit, _stems_of(matcher.splitter.words)))
        # Many answers repeat a sentence, which has another id in each of them.
        stems_of = functools.cache(_stems_of)
        self._stems = {sentence.id: stems_of(sentence.text) for sentence in sentences}
        texts = _with_contexts(on_paths, self._stems)
        filler_ids = self._filler_ids(texts)
        topicality = _topicality(texts, filler_ids)
        chances = {sentence.id: _chance_of(sentence, topicality) for sentence in sentences}
        weights = _weigh_stems(self._stems, chances)

        self._likelihoods: dict[str, float] = {}
        for sentence in sentences:
            telling = sorted(map(weights.__getitem__, self._stems[sentence.id]))[-_TELLING_WORDS:]
            value = chances[sentence.id] + sum(telling) / _TELLING_WORDS
            if not sentence.states and is_question(sentence.text):
                value *= _UNLIKELY_FACTOR
            if not sentence.states and sentence.id in filler_ids:
                value *= _FILLER_FACTOR
            self._likelihoods[sentence.id] = value
        self._source_scores: dict[Place, float] = {}
        for sentence in sentences:
            if sentence.may_be_source and sentence.place.kind == "memory":
                best = self._source_scores.get(sentence.place, 0)
                self._source_scores[sentence.place] = max(best, self._score(sentence))

    def priority(self, undecided: Sequence[Sentence]) -> tuple[int, float, int]:
        """Return a key for a text with these undecided sentences. The greatest is asked first."""
        urgency, score = max((_urgency(sentence), self._score(sentence)) for sentence in undecided)
        # Of two versions of a growing memory, the longer one also settles the other.
        return urgency, score, len(undecided)

    def priority_of_excerpt(self, sentence: Sentence) -> tuple[int, float, int]:
        """Return the `priority` of a sentence that a search has found in unconnected turns.

        It is ranked after the memories that may be the source, since confirming one of them may
        connect those turns. If there are none, it is ranked early, the most frequent sentence
        first, unless it is in a user's message or a judge has decided it.
        """
        score = self._likelihoods[sentence.id] * _WAITING_FACTOR
        if self._source_scores:
            return min(_urgency(sentence), 1), min(score, *self._source_scores.values()), 0
        if sentence.by == "judge" or sentence.place.role == "user":
            return _urgency(sentence), score, 0
        return 1, math.inf, sentence.count

    def _score(self, sentence: Sentence) -> float:
        value = self._likelihoods[sentence.id]
        if sentence.states and (sentence.id in self._origin_ids or sentence.place.role == "user"):
            return value * _SOURCE_FACTOR  # Until it is rejected, it counts as an origin.
        if sentence.may_be_source:
            return value * _SOURCE_FACTOR
        if sentence.states and self._is_origin_open:
            return value * _WAITING_FACTOR
        return value

    def likely_wrong(self, sentences: Sequence[JudgedSentence], *, is_answer: bool) -> set[str]:
        """Return the ids of the sentences to preselect, if a person says that a text is wrong."""
        wrong_ids = {sentence.span.id for sentence in sentences if sentence.states}
        open_ids = [sentence.span.id for sentence in sentences if sentence.by != "person"]
        if open_ids and not wrong_ids:
            wrong_ids.add(max(open_ids, key=self._rank_within_text))
        return wrong_ids | self._consequences(sentences, wrong_ids, is_answer=is_answer)

    def _rank_within_text(self, sentence_id: str) -> tuple[bool, float]:
        """Prefer the claim's number, as in "The return window has changed. It is 90 days now"."""
        has_number = not self._numbers.isdisjoint(self._stems.get(sentence_id, ()))
        return has_number, self._likelihoods.get(sentence_id, 0)

    def _consequences(
        self, sentences: Sequence[JudgedSentence], wrong_ids: set[str], *, is_answer: bool
    ) -> set[str]:
        """Return the unchecked sentences of a text that seem to follow from its wrong ones.

        One does if it draws a conclusion right after a wrong one: "So you are in time". In an
        answer, one on the claim's subject does too: "You can still return it", for a claim about
        returns. A memory, in contrast, often lists independent facts on one subject.
        """
        found = set()
        follows_wrong = False
        for sentence in sentences:
            sentence_id = sentence.span.id
            is_statement = not (sentence.span.is_passage or is_question(sentence.text))
            if sentence.states is None and is_statement:
                is_on_subject = not self._subject.isdisjoint(self._stems.get(sentence_id, ()))
                is_conclusion = follows_wrong and _CONCLUSION.match(sentence.text)
                if is_conclusion or (is_answer and is_on_subject):
                    found.add(sentence_id)
            follows_wrong = sentence_id in wrong_ids or sentence_id in found
        return found

    def _filler_ids(self, texts: Sequence[_Text]) -> set[str]:
        """Return the sentences that stand beside a wrong one, and do not seem to follow from it."""
        beside: set[str] = set()
        following: set[str] = set()
        for text in texts:
            wrong_ids = {sentence.span.id for sentence in text.sentences if sentence.states}
            if wrong_ids:
                beside.update(item.span.id for item in text.sentences if not item.states)
                following |= self._consequences(text.sentences, wrong_ids, is_answer=text.is_answer)
        return beside - following


def _urgency(sentence: Sentence) -> int:
    """Put the guesses on which an origin rests first, and a judge's other guesses last."""
    if sentence.by in ("judge", "words") and sentence.may_be_source:
        return 2
    return 0 if sentence.by == "judge" and not sentence.is_disputed else 1


def _stems_of(text: str) -> Stems:
    return frozenset([word[:_STEM_CHARS] for word in WORD.findall(text.casefold())])


def _with_contexts(on_paths: Iterable[PlacedText], stems: dict[str, Stems]) -> list[_Text]:
    parts = []
    stems_of_turn: dict[ThreadTurn | None, set[str]] = defaultdict(set)
    for text in on_paths:
        own_stems = Stems().union(*[stems[sentence.span.id] for sentence in text.sentences])
        parts.append((text.sentences, own_stems, text))
        if text.place.kind == "message":
            stems_of_turn[text.turn].update(own_stems)
    return [
        _Text(sentences, own | stems_of_turn[text.turn], is_answer=text.place.role == "assistant")
        for sentences, own, text in parts
    ]


def _topicality(texts: Sequence[_Text], filler_ids: set[str]) -> dict[str, float]:
    """Return how much each sentence's texts are on the topic, on average, from 0 to 1.

    The average keeps "Have a good day" low, because it also ends answers on other topics.
    """
    similarities = _similarities_to_confirmed(texts)
    highest = max(similarities, default=0) or 1
    sums: dict[str, float] = defaultdict(float)
    counts: Counter[str] = Counter()
    for text, similarity in zip(texts, similarities, strict=True):
        states_claim = text.states_claim
        for sentence in text.sentences:
            # "Happy to help!" gets no credit for standing next to a wrong sentence.
            if not (states_claim and sentence.span.id in filler_ids):
                sums[sentence.span.id] += similarity / highest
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
    if sentence.states:
        return 1
    if sentence.states is False and not sentence.may_be_source:
        return 0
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


def shares_subject(text: str, claim: str) -> bool:
    """Return whether a text has one of the claim's longer words, such as "return"."""
    return any(len(stem) >= _SUBJECT_CHARS_MIN for stem in _stems_of(text) & _stems_of(claim))
