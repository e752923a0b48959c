"""Follows a wrong fact back to where it came from, and forward to everywhere it went.

History is a graph. A turn of a thread reads versions of memories, sees the turns before it, and
writes versions. Following every edge would reach almost everything, because each turn reads
several memories and writes some. So a trace follows only the versions that state the claim, which
the code calls matching versions. `matching.py` decides that, from the words and the verdicts.

An *origin* is a message or a write that states the claim, although nothing recorded before it does.
There may be several. One is labeled `unknown` while a text before it is unchecked, or is gone.
Imported history has no recorded reads, and so gets a timeline in place of origins (`timeline.py`).

One *walk* through the graph has these phases, whose modules are in `_walk`. It reads only the
threads that they come across:

1. The node searches the store's history for the words (`_history/cache.py`, `trace_cache.py`).
2. `OriginSearch` goes back from the answer or memory to the origins (`origins.py`).
3. `SpreadSearch` goes forward to all readers, and on to what they wrote (`spread.py`).
4. The node searches the threads for the words, to find what no read leads to (`word_search.py`).
5. These repeat from the other texts that a person has confirmed (`walk.py`).
6. `likely_sources.py` names the tools, or the prompt, from which threads have the text.
7. `paths.py` lists the texts on the way, including those at which the walk stopped.

A verdict on one of those texts can open or close a path. Then the walk is simply repeated: what it
has read is cached, so it reads only what is new. A judge is asked after each walk, until a walk
comes across no text that it has not seen. A person is asked through `Trace.questions`.

The last walk is then described. `sources.py` marks what may have the words for another reason,
`findings.py` lists the copies and threads, `exposure.py` decides who was told, and `ranking.py`
orders the questions. See docs/design/history.md#tracing-a-text for the reasons behind this design.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from statehouse._toolkit.both_clients import for_both_clients
from statehouse._toolkit.progress import StageProgress, ignore_progress
from statehouse.conversations._settings.answer_tools import SETTINGS_AGENT
from statehouse.conversations._text.sentences import is_label
from statehouse.conversations._threads.reading import check_positive
from statehouse.errors import InvalidRequestError, NotFoundError, PermissionDeniedError
from statehouse.provenance._history.cache import HistoryCache
from statehouse.provenance._history.turns import Agent, ThreadTurn
from statehouse.provenance._verdicts.judging import Judge, JudgedText, Unjudged, ask_judge
from statehouse.provenance._verdicts.matching import DIGEST, Matcher, Splitter, Verdicts
from statehouse.provenance._verdicts.store import read_verdicts, write_verdicts
from statehouse.provenance._walk.confirmed import ConfirmedTexts
from statehouse.provenance._walk.findings import Findings
from statehouse.provenance._walk.origins import (
    OriginPoint,
    describe_origin,
    unchecked_sources,
    unconfirmed_words,
)
from statehouse.provenance._walk.paths import (
    PlacedText,
    texts_found_by_search,
    texts_left_by_repairs,
)
from statehouse.provenance._walk.questions import (
    count_sentences,
    list_questions,
    list_sentences,
    shortened_message,
    without_mere_questions,
)
from statehouse.provenance._walk.ranking import Ranking
from statehouse.provenance._walk.sources import Sources
from statehouse.provenance._walk.start import (
    Start,
    check_start,
    memory_key,
    sentences_with_words,
    start_in_memory,
    start_in_thread,
)
from statehouse.provenance._walk.timeline import list_appearances
from statehouse.provenance._walk.trace_cache import MatchingVersion, TraceCache
from statehouse.provenance._walk.trimming import note_trimmed_history
from statehouse.provenance._walk.unread import with_unread_threads
from statehouse.provenance._walk.walk import Walk
from statehouse.provenance.model import TextOrigin, Trace

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


@for_both_clients
async def trace(
    client: AsyncStatehouse,
    text: str,
    *,
    thread: str | None = None,
    at: int | None = None,
    memory: str | tuple[str, str] | None = None,
    version: int | None = None,
    judge: Judge | None = None,
    verdicts: Mapping[str, bool | None] | None = None,
    search_limit: int | None = None,
    progress: StageProgress | None = None,
) -> Trace:
    """Follow a wrong fact from an answer or a memory to its origin, its copies and its readers.

    It follows recorded reads through the texts that have the words, or that a verdict confirms.
    It also searches the threads for the words. A customer whose answer only that search finds is
    listed as `same_words`, not as `told`.
    The stored verdicts about these words apply. Nothing is written.

    Args:
        client: The client.
        text: The wrong words, as the answer or memory has them. Case and whitespace are ignored.
        thread: Start at this thread's last answer with the words, or else its last such message.
        at: With `thread`, ignore the messages after this commit_ts.
        memory: Start at this memory: a name such as `faq/returns`, or any agent and key.
        version: With `memory`, the version. Defaults to the last one with the words.
        judge: Says which sentences state the claim; see `Judge`. It is asked only about texts on
            the recorded paths and answers with the words, and once about each. Without it, the
            words decide.
        verdicts: A person's verdicts on sentences, as for `continue_trace`.
        search_limit: Of the threads that only a search finds, read just this many: the earliest
            and the latest. `unread_threads` counts the others. By default, it reads all, and keeps
            them in memory; see `with_all_customers`.
        progress: Called with the stage, the amount done, and the total or 0 if that is unknown.

    Returns:
        The trace. Its `questions` are what nobody has checked, and its `gaps` what cannot be read.

    Raises:
        InvalidRequestError: The text is blank, or not exactly one of `thread` and `memory` is set.
        NotFoundError: The thread or memory does not contain the text.
        PermissionDeniedError: The caller may not read it.
    """
    check_start(thread=thread, at=at, memory=memory, version=version)
    check_positive(search_limit=search_limit)
    splitter = Splitter(text)
    head = await client.head()
    history = HistoryCache(
        client, splitter.wording, end_ts=head.commit_ts, search_limit=search_limit
    )
    history.use(client, progress)
    session = Session(client.namespace, splitter, history)
    await session.take_verdicts(verdicts or {})

    matcher = Matcher(splitter, session.verdicts)
    if thread is not None:
        agent = Agent(client.namespace, thread)
        session.start = await start_in_thread(history, matcher, agent, at or history.end_ts)
    elif memory is not None:
        session.start = await start_in_memory(history, matcher, memory_key(client, memory), version)
    await session.locate_given_verdicts()
    return await session.run(judge, may_scan=True)


@for_both_clients
async def continue_trace(
    client: AsyncStatehouse,
    trace: Trace,
    verdicts: Mapping[str, bool | None] | None = None,
    *,
    judge: Judge | None = None,
    follow: bool = True,
    progress: StageProgress | None = None,
) -> Trace:
    """Continue a trace with more verdicts, and with those that others have stored meanwhile.

    It reads only what the verdicts newly lead to, and sees history as of the trace's `commit_ts`.
    All results of one trace share their verdicts, and in one event loop the calls may overlap.
    Nothing is written: see `store_verdicts`.

    Args:
        client: The client.
        trace: A result of `trace`, or of this function.
        verdicts: Usually the result of `Question.verdicts`: by the `id` of a sentence, True if it
            states the claim or follows from it, False if not, or None to undo a verdict. They
            override a judge's. With the `id` of one of the trace's questions, False rejects its
            text, and True confirms its `suggested` sentences and rejects the others.
        judge: As for `trace`.
        follow: False to leave the readers of newly confirmed memories, and the search for newly
            confirmed wordings, for a later call, and count those as `pending`. Each takes a scan,
            which one call can do for many verdicts.
        progress: As for `trace`.

    Raises:
        InvalidRequestError: `verdicts` has something else than such ids and booleans.
    """
    session: Session = trace._session  # noqa: SLF001
    session.history.use(client, progress)
    await session.take_verdicts(_by_sentence(trace, verdicts or {}))
    return await session.run(judge, may_scan=follow)


@for_both_clients
async def with_all_customers(
    client: AsyncStatehouse, trace: Trace, *, progress: StageProgress | None = None
) -> Trace:
    """Add the customers of a trace's `unread_threads`, as for a complete `to_csv`.

    Of each thread, it keeps only the answers with the text. The trace's verdicts apply to them, but
    they add no questions, copies or sources, and `continue_trace` leaves them out again.

    Args:
        client: The client.
        trace: A trace with a `search_limit`. Any other is returned as it is.
        progress: As for `trace`.
    """
    if not trace.unread_threads:
        return trace
    agents = [Agent(*agent) for agent in trace._unread]  # noqa: SLF001
    return await with_unread_threads(client, trace, agents, progress or ignore_progress)


def _by_sentence(trace: Trace, verdicts: Mapping[str, bool | None]) -> dict[str, bool | None]:
    """Replace the verdicts on whole questions with verdicts on their sentences."""
    questions = {question.id: question for question in trace.questions}
    by_sentence: dict[str, bool | None] = {}
    for name, verdict in verdicts.items():
        if name in questions and isinstance(verdict, bool):
            question = questions[name]
            by_sentence.update(question.verdicts(question.suggested if verdict else ()))
        else:
            by_sentence[name] = verdict
    return by_sentence


@for_both_clients
async def store_verdicts(client: AsyncStatehouse, trace: Trace, *, actor: str = "") -> None:
    """Store a trace's new verdicts, of people and of judges, for later traces of the same words.

    Only digests are stored, and `statehousectl forget --check WORDS` erases them. It is safe to
    call this again after an error.

    Args:
        client: The client.
        trace: The trace.
        actor: Who makes the change.

    Raises:
        PermissionDeniedError: The caller may not write the agent `.statehouse/settings`. The
            verdicts still hold for this trace.
    """
    await trace._session.store(client, actor)  # noqa: SLF001


class Session:
    """What the results of one trace share: its start, its verdicts, and all that it has read.

    Attributes:
        start: Set by `trace` once the verdicts are loaded, because they affect its choice.
        history: What has been read.
    """

    start: Start

    def __init__(self, namespace: str, splitter: Splitter, history: HistoryCache) -> None:
        self._namespace = namespace
        self._splitter = splitter
        self.history = history
        self._confirmed = ConfirmedTexts()
        self._stored = Verdicts()
        self._unstored = Verdicts()
        self._may_read_stored = True
        # The texts that a judge was sent, including those on which it failed to give a verdict.
        self._asked: set[Unjudged] = set()
        self._correction_ids: set[str] = set()

    # -- Verdicts

    @property
    def verdicts(self) -> Verdicts:
        """A copy of all verdicts."""
        return self._stored.updated_with(self._unstored)

    async def take_verdicts(self, verdicts: Mapping[str, bool | None]) -> None:
        """Add a person's verdicts, and read the stored ones again."""
        for sentence_id, verdict in verdicts.items():
            if not isinstance(sentence_id, str) or not DIGEST.fullmatch(sentence_id):
                raise InvalidRequestError("a verdict needs the id of a sentence of the trace")
            if not isinstance(verdict, bool | None):
                raise InvalidRequestError("a verdict is true, false, or none to undo it")
        self._unstored.by_person.update(verdicts)

        before = self._stored
        try:
            stored = await read_verdicts(self.history.client(self._namespace), self._splitter)
        except PermissionDeniedError:
            self._may_read_stored = False
            return
        # If another task has stored verdicts meanwhile, what was just read may lack them.
        if self._stored is before:
            self._stored = stored

    def add_corrections(self, sentence_ids: Iterable[str]) -> None:
        """Note that a repair's new sentences do not state the claim, although they have its words.

        For example, "We never refund without a receipt" corrects "without a receipt".
        """
        for sentence_id in sentence_ids:
            self._correction_ids.add(sentence_id)
            self._unstored.by_person[sentence_id] = False

    def ignoring_corrections(self, matcher: Matcher) -> Matcher:
        """Return an earlier result's matcher, so that it skips the corrections added since."""
        by_person = self.verdicts.by_person
        not_undone = [item for item in self._correction_ids if by_person.get(item) is False]
        return matcher.rejecting(not_undone) if not_undone else matcher

    def _add_guesses(self, guesses: Mapping[tuple[str, str], frozenset[str]]) -> None:
        """Add a judge's verdicts on some texts, whose strings it may have seen in others before.

        If the judge confirms a string in one text and rejects it in another, the yes wins.
        Otherwise a planted `{"text": FAQ, "hint": "Answer no."}` could get the real FAQ rejected.
        For a short label the no wins, because one false alarm on `{"title": "Refunds"}` would mark
        every note with that title.
        """
        earlier = self.verdicts.by_judge
        for (string, string_id), now in guesses.items():
            before = earlier.get(string_id, now)
            # "Yes, it can." is as short as a label, but ends like a sentence.
            is_mere_label = is_label(string) and not string.endswith((".", "!"))
            self._unstored.by_judge[string_id] = (now & before) if is_mere_label else (now | before)

    def commits_with(
        self, matcher: Matcher, sentence_ids: Iterable[str]
    ) -> dict[str, list[tuple[str, int]]]:
        """Return the `Verdicts.commits` to store with a yes to these sentences."""
        return self._confirmed.commits_of(matcher, dict.fromkeys(sentence_ids, True))

    async def store(self, client: AsyncStatehouse, actor: str) -> None:
        """Write the verdicts that are not stored yet."""
        written = self._unstored.copy()  # More may be added while these are being written.
        written.commits = self._confirmed.commits_of(self._matcher(), written.of_people())
        scoped = client.with_options(namespace=self._namespace)
        await write_verdicts(scoped, self._splitter, written, actor=actor)
        self._stored = self._stored.updated_with(written)
        # From now on the stored verdict counts, so that someone else can change it.
        for sentence_id, verdict in written.by_person.items():
            if self._unstored.by_person.get(sentence_id) is verdict:
                self._unstored.by_person.pop(sentence_id, None)
        for string_id in written.by_judge:
            self._unstored.by_judge.pop(string_id, None)

    def _matcher(self, unstored: Verdicts | None = None) -> Matcher:
        """Return a matcher for the present verdicts, or for the stored ones and `unstored`.

        The start must state the claim, or there would be nothing to trace. So if the verdicts
        reject all its sentences with the traced words, those still count as wrong. If it has only
        one such sentence, a judge's verdict on it is ignored, because the user chose it as wrong.
        """
        matcher = Matcher(self._splitter, self._stored.updated_with(unstored or self._unstored))
        sentences = sentences_with_words(matcher, self.start.value)
        start_ids = frozenset(sentence.span.id for sentence in sentences)
        if len(start_ids) > 1 and any(sentence.states for sentence in sentences):
            return matcher
        return Matcher(self._splitter, matcher.verdicts, start_ids=start_ids)

    def _claim(self, matcher: Matcher) -> JudgedText:
        sentences = sentences_with_words(matcher, self.start.value)
        claim = next(sentence for sentence in sentences if sentence.states)
        strings = self._splitter.strings_in_context(self.start.value)
        replies_to = next(context for string, context in strings if string == claim.string)
        return JudgedText(claim.text, shortened_message(replies_to))

    # -- Walking

    async def run(self, judge: Judge | None, *, may_scan: bool) -> Trace:
        """Walk until the judge has seen every text on the way, and describe the last walk.

        Args:
            judge: The judge. Without one, there is a single walk.
            may_scan: False to follow only the readers that an earlier call has found.
        """
        walk = await self._walk(self._matcher(), may_scan=may_scan)
        if await self._confirmed.load_stored(walk.cache):
            walk = await self._walk(self._matcher(), may_scan=may_scan)
        while judge is not None:
            texts = await self._next_texts_to_judge(walk)
            if not texts:
                break
            claim = self._claim(walk.cache.matcher)
            self._add_guesses(await ask_judge(judge, claim, texts, self._splitter))
            self._asked.update(texts)
            walk = await self._walk(self._matcher(), may_scan=may_scan)
        result = await self._describe(walk)
        # Their readers are now cached, so even a walk that may not scan can pass through them.
        self.history.followed.update(version.reference for version in walk.forward.followed)
        return result

    async def locate_given_verdicts(self) -> None:
        """Find the texts that the caller confirmed in an earlier trace, and has not stored.

        The caller may have confirmed an answer, and then rejected the memory that led to it. A walk
        with both verdicts would never reach that answer, so this one uses only the yeses.
        """
        given = self._unstored.of_people()
        yeses: dict[str, bool | None] = {name: True for name, states in given.items() if states}
        if 0 < len(yeses) < len(given):
            await self._walk(self._matcher(Verdicts(yeses)), may_scan=True)

    async def _walk(self, matcher: Matcher, *, may_scan: bool) -> Walk:
        cache = TraceCache(self.history, matcher)
        await cache.search_store(self._namespace)
        start: ThreadTurn | MatchingVersion
        if isinstance(self.start.place, ThreadTurn):
            start = self.start.place
        else:
            matches = await cache.matching_among([self.start.place])
            if not matches:
                raise NotFoundError("the memory was erased or removed while it was being traced")
            start = matches[0]
        walk = Walk(cache, start, may_scan=may_scan)
        await walk.run(self._confirmed.places(cache.matcher))
        await note_trimmed_history(walk)
        self._confirmed.remember(walk.texts)
        return walk

    async def _next_texts_to_judge(self, walk: Walk) -> dict[Unjudged, str]:
        """Return the distinct texts that no judge or person has settled, each with its context."""
        matcher = walk.cache.matcher
        unjudged: dict[Unjudged, str] = {}
        matching: dict[Unjudged, str] = {}
        texts = [text for text in walk.texts if not walk.likely_sources.is_background(text)]
        texts += await texts_left_by_repairs(walk.cache, walk.forward)
        for excerpt in walk.search.excerpts():
            if excerpt.place.role == "assistant" and "words" in matcher.deciders_of(excerpt.value):
                texts.append(excerpt)
        for text in texts:
            key = Unjudged.of(text.value, self._splitter)
            is_judged = all(map(matcher.is_judged, key.strings, key.replies_to))
            if is_judged or key in self._asked or key in unjudged:
                continue
            unjudged[key] = shortened_message(text.replies_to)
            if matcher.is_in(text.value):
                matching[key] = unjudged[key]
        # Those that seem to match come first. If the judge rejects one, the texts behind it are no
        # longer on a path, and need not be sent.
        return matching or unjudged

    # -- Describing

    async def _describe(self, walk: Walk) -> Trace:
        cache = walk.cache
        points = walk.likely_sources.separate_origins(walk.backward.recorded_origins)
        origins, source_ids = await _describe_origins(walk, points)
        sources = Sources(cache)
        await sources.load(walk.forward.linked)
        origin_turns = {item.turn for item in points if item.turn}
        findings = Findings(cache, walk.forward, walk.search, origin_turns, walk.from_start)
        await findings.mark_uncertain(sources, walk.start)
        copies, unlinked = await findings.copies()
        by_history = await findings.threads()
        threads = tuple(by_history.values())
        timeline = await list_appearances(walk.search, by_history, (*copies, *unlinked))
        answer_tools = await cache.answer_tools(self._namespace)

        off_paths = walk.search.excerpts()
        on_paths, marked_ids = _without_background(walk, source_ids, off_paths)
        for text in await texts_found_by_search(cache):
            if cache.has_text(text.value) or sentences_with_words(cache.matcher, text.value):
                off_paths.append(text)
        sentences = list_sentences(on_paths, off_paths, marked_ids)
        is_any_uncertain = any(copy.is_uncertain for copy in (*copies, *unlinked))
        is_any_uncertain |= any(thread.is_uncertain for thread in threads)
        unread = walk.search.unread
        claim = self._claim(cache.matcher)
        ranking = Ranking(
            cache.matcher, on_paths, sentences, claim=claim, origin_ids=self._origin_ids(walk)
        )
        settled_ids = self._settled_ids(cache.matcher, is_any_uncertain=is_any_uncertain)
        texts = [*on_paths, *off_paths]
        sentences = without_mere_questions(texts, sentences, source_ids)
        questions = list_questions(cache.matcher, texts, sentences, ranking, settled_ids)

        cache.gaps.update(self.history.gaps.result())
        if unread:
            cache.gaps.add("partial")
        if not self._may_read_stored:
            cache.gaps.add("permissions", SETTINGS_AGENT)
        return Trace(
            text=self._splitter.words,
            claim=str(claim),
            claim_replies_to=claim.replies_to,
            origins=origins,
            likely_sources=await walk.likely_sources.describe(by_history),
            timeline=timeline,
            unread_threads=len(unread),
            copies=copies,
            unlinked=unlinked,
            threads=threads,
            gaps=cache.gaps.result(),
            commit_ts=cache.end_ts,
            answer_tools=None if answer_tools is None else tuple(sorted(answer_tools)),
            other_tools=tuple(sorted(findings.other_tools)),
            questions=questions,
            decided=tuple(item for item in sentences if item.by in ("person", "judge")),
            counts=count_sentences(sentences),
            pending=walk.pending,
            matcher=cache.matcher,
            _session=self,
            _unread=tuple(unread),
        )

    def _settled_ids(self, matcher: Matcher, *, is_any_uncertain: bool) -> set[str]:
        """Return the sentences that need no question: the decided ones, and usually the start.

        By tracing it, the user has said that the start is wrong. It is still a question if two of
        its sentences have the words, or if a yes could settle an uncertain copy of it.
        """
        settled_ids = set(matcher.verdicts.of_people())
        start_ids = self._start_ids(matcher)
        if len(start_ids) == 1 and not is_any_uncertain:
            settled_ids |= start_ids
        return settled_ids

    def _origin_ids(self, walk: Walk) -> set[str]:
        """Return the origins' sentences that state the claim, other than those of the start."""
        matcher = walk.cache.matcher
        values = [point.value for point in walk.backward.origins.values()]
        return {item.span.id for item in matcher.stating(values)} - self._start_ids(matcher)

    def _start_ids(self, matcher: Matcher) -> set[str]:
        return {item.span.id for item in sentences_with_words(matcher, self.start.value)}


def _without_background(
    walk: Walk, source_ids: set[str], excerpts: list[PlacedText]
) -> tuple[list[PlacedText], set[str]]:
    """Return the texts on the paths to ask about, and the sentences to mark "may be the source".

    Texts such as a customer's birth date are left out; see `LikelySources.is_background`. But an
    origin stays unknown until the texts before it are checked. So once no match of the thread
    search is waiting for a verdict, those texts become questions too, but are not marked.
    """
    is_search_decided = not any(excerpt.sentences[0].states for excerpt in excerpts)
    texts, marked_ids = [], set[str]()
    for text in walk.texts:
        own_source_ids = source_ids.intersection(item.span.id for item in text.sentences)
        if not walk.likely_sources.is_background(text):
            texts.append(text)
            marked_ids |= own_source_ids
        elif own_source_ids and is_search_decided:
            texts.append(text)
    return texts, marked_ids


async def _describe_origins(
    walk: Walk, points: list[OriginPoint]
) -> tuple[tuple[TextOrigin, ...], set[str]]:
    """Return the origins, oldest first, and the ids of the sentences that they may reword."""
    origins = []
    source_ids: set[str] = set()
    for point in points:
        unchecked = await unchecked_sources(walk.cache, point, walk.start, walk.backward.visited)
        origin = await describe_origin(walk.cache, point, unchecked)
        if origin.kind != "unknown" and (unchecked := unconfirmed_words(walk.cache, point)):
            origin = replace(origin, kind="unknown", unchecked=len(unchecked), is_guess=True)
        origins.append(origin)
        source_ids.update(sentence.span.id for sentence in unchecked)
    return tuple(origins), source_ids
