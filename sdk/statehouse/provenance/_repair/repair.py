"""Repairs all copies of a text: plan, apply, and revert.

A plan lists the memories that a trace found, each with its current version and the actions that are
possible. Applying it writes each memory on the condition that it still has that version.

A repair keeps no state of its own. All its commits have the plan's id as their `run_id`, so the log
shows what it has done. That is all that is needed to resume it after an error, or to revert it.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal, get_args
from uuid import uuid4

from statehouse._toolkit.both_clients import for_both_clients
from statehouse._toolkit.progress import StageProgress
from statehouse.conversations._attribution.attribution import Key
from statehouse.conversations.customers import CustomerId
from statehouse.errors import (
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    TrimmedError,
)
from statehouse.memories import editing
from statehouse.memories import store_layout as layout
from statehouse.memories.committing import (
    ID_PREFIX,
    REVERT_SUFFIX,
    PlannedWrite,
    RepairResult,
    RepairRun,
    WrittenVersion,
    check_reason,
    last_write_of,
    name_of,
    writes_of_run,
)
from statehouse.models.diff import ABSENT, FieldChange, json_diff, same
from statehouse.models.history import KeyVersion
from statehouse.models.state import Model, StateResult, as_json, value_to_dict
from statehouse.provenance._history.versions import address_of
from statehouse.provenance._repair.rewriting import Rewriter, SentenceChange, TextChange
from statehouse.provenance._verdicts.matching import Matcher, Verdicts, holds_labels
from statehouse.provenance._verdicts.store import write_verdicts
from statehouse.provenance.model import AffectedThread, Copy, MemoryVersion, Sentence, Trace

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

Action = Literal["replace", "drop", "restore", "delete", "skip"]
Group = Literal["copy", "guessed", "uncertain", "unlinked", "origin"]


@dataclass(frozen=True, slots=True)
class Change:
    """What a repair will do to one memory.

    Attributes:
        name: The memory's name.
        namespace: Its agent's namespace.
        agent_id: Its agent.
        key: Its key.
        group: `copy` if recorded reads lead to the write that gave it the text, `unlinked` if none
            do, or `origin` if the origin wrote it without the text. `uncertain` instead of `copy`
            if it `is_uncertain`, or has changed since the trace. A memory whose wrong sentences
            have all been confirmed by a person is always a `copy`. It is `guessed` if only a judge
            considers them wrong. If a memory has both a judge's guesses and other wrong sentences,
            the guesses are changed only if it is a `copy` and the plan was made `with_guesses`.
        version: The version that the change replaces.
        before: That version's value.
        action: The choice. `replace` puts in the right text, and `drop` removes the wrong
            sentences. A `copy` defaults to the first of these that is possible, or to `delete` if
            no text would be left. So does a `guessed` one in a plan `with_guesses`. The others
            default to `skip`.
        options: The value after each action that is possible, with `ABSENT` for `delete`. A key
            that is not an item of the store can only be skipped.
        restored_version: What `restore` writes again: the last version without the text, or for
            `origin` the last one before the origin. 0 if there is none.
        guesses: The sentences to change that only a judge has named, by their ids.
    """

    name: str
    namespace: str
    agent_id: str
    key: str
    group: Group
    version: int
    before: Any
    action: Action
    options: Mapping[Action, Any]
    restored_version: int
    _repairs: Mapping[Action, editing.Repair] = field(repr=False, compare=False)
    _texts: Mapping[Action, tuple[TextChange, ...]] = field(repr=False, compare=False)
    guesses: Mapping[str, str] = field(default_factory=dict)

    @property
    def texts(self) -> tuple[TextChange, ...]:
        """The texts that change. For another action, those of `replace`, or else of `drop`."""
        return self.texts_of(self.action) or self.texts_of("replace") or self.texts_of("drop")

    def texts_of(self, action: Action) -> tuple[TextChange, ...]:
        """Return what `replace` or `drop` would do to each text with a wrong sentence."""
        return self._texts.get(action, ())

    @property
    def sentences(self) -> tuple[SentenceChange, ...]:
        """The sentences that change in all of `texts`."""
        return tuple(sentence for text in self.texts for sentence in text.sentences)

    @property
    def after(self) -> Any:
        """The new value, or `ABSENT` for a deletion."""
        return self.options[self.action]

    @property
    def diff(self) -> tuple[FieldChange, ...]:
        """The fields that change."""
        if self.after is ABSENT:
            return (FieldChange("", "removed", self.before, ABSENT, ()),)
        return json_diff(self.before, self.after)

    def to_dict(self) -> dict[str, Any]:
        """Return the change as a JSON-compatible dict. `after` is None for a deletion."""
        return {
            "name": self.name,
            "namespace": self.namespace,
            "group": self.group,
            "version": self.version,
            "action": self.action,
            "restored_version": self.restored_version,
            "before": value_to_dict(self.before),
            "after": None if self.after is ABSENT else value_to_dict(self.after),
            "options": list(self.options),
            "texts": as_json(self.texts),
            "guesses": dict(self.guesses),
        }


@dataclass(frozen=True, slots=True)
class DistinctChange:
    """The same change to one or more memories, which a preview shows once.

    Attributes:
        changes: One per memory. They have the same group, action, options and wrong sentences.
            The rest of their texts may differ.
    """

    changes: tuple[Change, ...]

    @property
    def first(self) -> Change:
        """The change that stands for all of them."""
        return self.changes[0]

    @property
    def texts(self) -> tuple[TextChange, ...]:
        """What to show and to edit: the whole texts, or only the wrong sentences if they differ."""
        if all(change.texts == self.first.texts for change in self.changes):
            return self.first.texts
        texts: dict[str, TextChange] = {}
        for sentence in self.first.sentences:
            alone = replace(sentence, start=0, end=len(sentence.old), before="", after="")
            texts.setdefault(alone.id, TextChange(alone.id, alone.old, alone.new, (alone,)))
        return tuple(texts.values())

    @property
    def may_lose_other_fact(self) -> bool:
        """Whether one of its sentences `may_hold_other_fact`."""
        return any(sentence.may_hold_other_fact for sentence in self.first.sentences)


@dataclass(frozen=True, slots=True)
class RepairPlan(Model):
    """The preview of a repair.

    Attributes:
        id: Becomes the `run_id` of the repair's commits.
        text: The words that were traced.
        drafts: The threads with a draft that states the claim and waits for approval. A repair
            changes no draft, but you can still reject it. Show these first.
        changes: One per memory: the copies first.
        guesses: In a plan `with_guesses`, the sentences that only a judge has named, by their ids.
        guesses_in_threads: Those of them that are in messages. Each item has the equal sentences,
            which reply to different messages.
        rewriter: Corrects any value in the same way, except for guesses. `correct_threads` uses
            it. To correct accepted guesses too, trace and plan again after `apply_repair`.
    """

    id: str
    text: str
    drafts: tuple[AffectedThread, ...]
    changes: tuple[Change, ...]
    guesses: Mapping[str, str]
    guesses_in_threads: tuple[tuple[Sentence, ...], ...]
    rewriter: Rewriter = field(repr=False, compare=False)
    _matcher: Matcher = field(repr=False, compare=False)
    _right_ids: frozenset[str] = field(repr=False, compare=False)
    _reader_counts: Mapping[str, int] = field(repr=False, compare=False)
    # The `Verdicts.commits` to store with a yes to a guess.
    _commits: Mapping[str, list[tuple[str, int]]] = field(repr=False, compare=False)

    def to_dict(self) -> dict[str, Any]:
        """Return the plan as a JSON-compatible dict."""
        names = ("id", "text", "drafts", "changes", "guesses_in_threads")
        return {name: as_json(getattr(self, name)) for name in names}

    @property
    def distinct_changes(self) -> tuple[DistinctChange, ...]:
        """The changes as a preview lists them, with equal ones together.

        Those that need the most care come first: memories that several customers read, and then
        changes that may lose another fact.
        """
        equal: dict[object, list[Change]] = {}
        for change in self.changes:
            equal.setdefault(_equality_key(change), []).append(change)

        def importance(distinct: DistinctChange) -> tuple[int, bool]:
            readers = [self._reader_counts.get(change.name, 0) for change in distinct.changes]
            return max(1, *readers), distinct.may_lose_other_fact

        distinct = [DistinctChange(tuple(changes)) for changes in equal.values()]
        return tuple(sorted(distinct, key=importance, reverse=True))

    @property
    def verdicts(self) -> dict[str, bool]:
        """A yes for each guess that applying a plan `with_guesses` confirms, by sentence id.

        A guessed sentence is not confirmed if you keep it in any memory, by skipping or editing
        that memory. A verdict applies to all memories with the sentence, so the next repair would
        remove it from that one without asking.
        """
        sentence_id = self._matcher.splitter.sentence_id
        values = [change.after for change in self.changes if change.after is not ABSENT]
        kept = {sentence_id(sentence.text) for sentence in self._matcher.sentences_in(values)}
        return {name: True for name, text in self.guesses.items() if sentence_id(text) not in kept}

    def choose(self, actions: Mapping[str, Action]) -> RepairPlan:
        """Return the plan with other actions.

        Args:
            actions: The action for some memories, by name. The name `uncertain` stands for
                the other memories of that group for which the action is possible.

        Raises:
            InvalidRequestError: A memory is not in the plan, or its action is not an option.
        """
        by_name = dict(actions)
        for_uncertain = by_name.pop("uncertain", None)
        if for_uncertain and for_uncertain not in get_args(Action):
            raise InvalidRequestError(f"{for_uncertain!r} is not an action; nothing was written")
        planned = {change.name for change in self.changes}
        for name in sorted(by_name):
            if name not in planned:
                raise InvalidRequestError(f"{name} is not part of this repair; nothing was written")

        changes = []
        for change in self.changes:
            action = change.action
            if change.name in by_name:
                action = by_name[change.name]
            elif for_uncertain and change.group == "uncertain" and for_uncertain in change.options:
                action = for_uncertain
            if action not in change.options:
                raise InvalidRequestError(
                    f"cannot {action} {change.name}; choose {' or '.join(change.options)}."
                    " Nothing was written"
                )
            changes.append(replace(change, action=action))
        return replace(self, changes=tuple(changes))


@for_both_clients
async def plan_repair(
    client: AsyncStatehouse,
    trace: Trace,
    replacement: str | None = None,
    *,
    statement: str | None = None,
    edits: Mapping[str, Mapping[str, str]] | None = None,
    actions: Mapping[str, Action] | None = None,
    with_guesses: bool = False,
) -> RepairPlan:
    """Preview the repair of the memories that a trace found. Nothing is written.

    Only the sentences that state the claim change, by the trace's verdicts. One for which no right
    text is given is dropped. Field names and numbers never change. By default, what only a judge
    has named is skipped, unless you choose an action for that memory.

    Args:
        client: The client.
        trace: The trace.
        replacement: The right words, such as `30 days`, for the sentences with the traced words.
        statement: The right sentence, which takes the place of the other wrong sentences. If it
            has the traced words, as "We never refund without a receipt" does, it is marked as
            rejected in the trace, so that it is not reported as a copy. `apply_repair` stores that
            verdict for later traces, if you may store verdicts.
        edits: By a memory's name and the `id` of one of its `texts` or `sentences`, what replaces
            all of that. An edited memory's action defaults to `replace`.
        actions: Passed to `RepairPlan.choose`.
        with_guesses: Include what only a judge has named. Pass it only if a person will read the
            plan's `distinct_changes` and `guesses_in_threads`: `apply_repair` stores the guesses
            as their verdicts. If they reject one, pass that to `continue_trace`, and plan again.

    Returns:
        A change for each memory that has the text now, or that the origin wrote without it.

    Raises:
        InvalidRequestError: The replacement contains the wrong words, the statement is a wrong
            sentence, an edit names nothing in the plan, or an action is not possible.
    """
    right_ids = _right_sentences_with_words(trace, statement)
    if right_ids:
        trace._session.add_corrections(right_ids)  # noqa: SLF001
        trace = replace(trace, matcher=trace.matcher.rejecting(right_ids))
    rewriter = Rewriter(trace.matcher, replacement=replacement, statement=statement)
    edits = edits or {}
    changes = await _plan_copies(client, trace, rewriter, edits, with_guesses=with_guesses)
    unplanned = set(edits).difference(change.name for change in changes.values())
    if unplanned:
        raise InvalidRequestError(
            f"{min(unplanned)} has no wrong sentence to edit; nothing was written"
        )
    # What the origin wrote without the text may be a paraphrase of it. Until a verdict says which
    # sentence that is, the choices are to restore the memory or to delete it.
    for origin in trace.origins:
        for written in origin.other_writes:
            address = address_of(written)
            current = await _read_current(client, address)
            if address in changes or not current.exists:
                continue
            changes[address] = await _plan_change(
                client,
                address,
                current,
                group="origin",
                version_to_restore=await _version_before(client, written),
                rewriters={},
            )

    groups = get_args(Group)
    ordered = sorted(changes.values(), key=lambda change: (groups.index(change.group), change.name))
    in_threads = _guesses_in_threads(trace) if with_guesses else ()
    guesses = {sentence.id: sentence.text for equal in in_threads for sentence in equal}
    if with_guesses:
        for change in ordered:
            guesses.update(change.guesses)
    plan = RepairPlan(
        id=_new_id(),
        text=trace.text,
        drafts=tuple(thread for thread in trace.threads if thread.drafts),
        changes=tuple(ordered),
        guesses=guesses,
        guesses_in_threads=in_threads,
        rewriter=rewriter,
        _matcher=trace.matcher,
        _right_ids=right_ids,
        _reader_counts=_count_readers(trace),
        _commits=trace._session.commits_with(trace.matcher, guesses),  # noqa: SLF001
    )
    return plan.choose(actions or {})


@for_both_clients
async def apply_repair(
    client: AsyncStatehouse,
    plan: RepairPlan,
    *,
    reason: str,
    actor: str = "",
    previewed: Mapping[str, int] | None = None,
    progress: StageProgress | None = None,
) -> RepairResult:
    """Commit a plan. History keeps the replaced versions.

    A memory that has changed since the plan was made is left alone. More than 1,000 memories or
    2 MiB take several commits. After any error, call this again with the same plan to resume.
    A replaced value loses its vectors, and the store embeds it when it next searches.
    The plan's `verdicts` are stored too, if you may store verdicts.

    Args:
        client: The client.
        plan: The plan.
        reason: Stored permanently with each commit, so keep personal data out of it.
        actor: Who makes the change.
        previewed: The version of each memory that a person approved, if that was in an earlier
            plan. The other memories count as conflicts, and no guess is confirmed.
        progress: Called after each commit, as for `trace`.

    Returns:
        What was changed. Call `find_remaining` to check the result.

    Raises:
        InvalidRequestError: The reason is blank, or the plan was reverted. Nothing was written.
    """
    check_reason(reason)
    for namespace in {change.namespace for change in plan.changes}:
        scoped = client.with_options(namespace=namespace)
        if await writes_of_run(scoped, plan.id + REVERT_SUFFIX):
            raise InvalidRequestError("this repair was reverted; plan again. Nothing was written")

    chosen_names = []
    writes = []
    for change in plan.changes:
        if change.action == "skip":
            continue
        chosen_names.append(change.name)
        is_approved = previewed is None or previewed.get(change.name) == change.version
        if is_approved:
            repair = change._repairs[change.action]  # noqa: SLF001
            writes.append(PlannedWrite(change.namespace, repair))
    confirmed = plan.verdicts if previewed is None else {}
    verdicts = Verdicts(
        by_person={**confirmed, **dict.fromkeys(plan._right_ids, False)},  # noqa: SLF001
        commits={name: plan._commits.get(name, []) for name in confirmed},  # noqa: SLF001
    )
    # Without these verdicts, a later trace merely asks about their sentences.
    with suppress(PermissionDeniedError):
        await write_verdicts(client, plan._matcher.splitter, verdicts, actor=actor)  # noqa: SLF001
    run = RepairRun(client, id=plan.id, reason=reason, actor=actor, progress=progress)
    return await run.commit(writes, chosen_names)


@for_both_clients
async def revert_repair(
    client: AsyncStatehouse, repair_id: str, *, reason: str, actor: str = ""
) -> RepairResult:
    """Give the memories that a repair changed their earlier values, with their vectors.

    A memory that has changed since is left alone. After any error, call this again to resume.

    Args:
        client: A client for the namespace of the memories.
        repair_id: The `id` of the repair, or the one that the revert of a period printed.
        reason: Stored permanently with each commit.
        actor: Who makes the change.

    Returns:
        What was changed. A memory whose earlier value was erased or trimmed, or has expired, is a
        conflict.

    Raises:
        InvalidRequestError: The reason is blank. Nothing was written.
        NotFoundError: There is no such repair.
    """
    check_reason(reason)
    written: dict[Key, WrittenVersion] = {}
    if repair_id.startswith(ID_PREFIX):
        written = await writes_of_run(client, repair_id)
    if not written:
        raise NotFoundError(f"no memory was changed by a repair {repair_id!r}; nothing was written")

    writes = []
    for address, repaired in written.items():
        current = await _read_current(client, address)
        last = await last_write_of(client, address, current)
        if last is None or last.erased or last.commit_ts != repaired.commit_ts:
            continue
        repair = await _plan_undo(client, address, current, repaired)
        if repair is not None:
            writes.append(PlannedWrite(address.namespace, repair))
    run = RepairRun(client, id=repair_id + REVERT_SUFFIX, reason=reason, actor=actor)
    return await run.commit(writes, [name_of(address) for address in written])


# -- Planning


def _right_sentences_with_words(trace: Trace, statement: str | None) -> frozenset[str]:
    """Return the ids of the statement's sentences that would count as wrong without a verdict.

    For example, the words "exchanged for cash" are also in "Cards cannot be exchanged for cash".
    The search after the repair would then find every repaired memory again.
    """
    if not isinstance(statement, str | None):
        raise InvalidRequestError("the statement must be a string")
    matches = trace.matcher.stating(statement or "")
    sentence_id = trace.matcher.splitter.sentence_id
    right_ids = frozenset(sentence_id(match.text) for match in matches)
    wrong = [trace.claim, *(sentence.text for sentence in trace.decided if sentence.states)]
    is_judged_wrong = any(match.by != "words" for match in matches)
    statement_ids = {span.id for span in trace.matcher.splitter.sentences_of(statement or "")}
    if is_judged_wrong or not statement_ids.isdisjoint(map(sentence_id, wrong)):
        raise InvalidRequestError(
            "the statement is one of the trace's wrong sentences; give the right one instead."
            " Nothing was written"
        )
    return right_ids


async def _plan_copies(
    client: AsyncStatehouse,
    trace: Trace,
    rewriter: Rewriter,
    edits: Mapping[str, Mapping[str, str]],
    *,
    with_guesses: bool,
) -> dict[Key, Change]:
    """Return a change for each memory of the trace that still has the text."""
    matcher = trace.matcher
    linked_copies: dict[Key, list[Copy]] = {}
    for copy in trace.copies:
        linked_copies.setdefault(address_of(copy), []).append(copy)
    for copy in trace.unlinked:
        linked_copies.setdefault(address_of(copy), [])

    changes = {}
    for address, copies in linked_copies.items():
        current = await _read_current(client, address)
        if not current.exists or not matcher.is_in(current.value):
            continue
        arrival = await _find_arrival(client, address, current, matcher)
        group = _group_of(current, copies, arrival, matcher)
        # Even without `with_guesses`, the caller may choose an action for a guessed memory.
        has_guesses = group == "guessed" or (group == "copy" and with_guesses)
        own_edits = edits.get(name_of(address), {})
        texts = rewriter.for_memory({}, with_guesses=has_guesses).changes_in(current.value)
        sentences = [sentence for text in texts for sentence in text.sentences]
        _check_edits(address, own_edits, {row.id for row in texts} | {row.id for row in sentences})

        rewriters: dict[Action, Rewriter] = {}
        if own_edits or any(sentence.new for sentence in sentences):
            rewriters["replace"] = rewriter.for_memory(own_edits, with_guesses=has_guesses)
        rewriters["drop"] = Rewriter(matcher, with_guesses=has_guesses)
        change = await _plan_change(
            client,
            address,
            current,
            group=group,
            version_to_restore=arrival.last_clean_version,
            rewriters=rewriters,
        )
        if group == "copy" or (group == "guessed" and with_guesses) or own_edits:
            change = replace(change, action=_default_action(change, is_edited=bool(own_edits)))
        guesses = {sentence.id: sentence.old for sentence in sentences if sentence.by == "judge"}
        changes[address] = replace(change, guesses=guesses)
    return changes


def _check_edits(address: Key, edits: Mapping[str, str], text_ids: set[str]) -> None:
    if not text_ids.issuperset(edits):
        raise InvalidRequestError(
            f"an edited text is not, or no longer, a wrong one of {name_of(address)}; plan"
            " again without it. Nothing was written"
        )


def _default_action(change: Change, *, is_edited: bool) -> Action:
    action: Action = "replace" if is_edited or "replace" in change.options else "drop"
    if action not in change.options:
        return "skip"
    return action if _has_content(change.options[action], change.before) else "delete"


def _has_content(value: Any, before: Any) -> bool:
    """Return False for a corrected value like `{"kind": "Memory", "text": ""}`: it says nothing."""
    if isinstance(value, dict):
        for name, part in value.items():
            # Labels that held the wrong fact are content, as in {"topics": ["Vim", "cooking"]}.
            is_unchanged_label = holds_labels(name, part) and part == before[name]
            # A compound name, such as `plan_type` or `account_id`, often holds a fact of a profile.
            may_be_a_fact = "_" in name and not name.endswith("_at")
            is_mere_label = is_unchanged_label and not may_be_a_fact
            if not is_mere_label and _has_content(part, before[name]):
                return True
        return False
    if isinstance(value, list):
        return any(map(_has_content, value, before))
    return value not in ("", None)


def _equality_key(change: Change) -> object:
    """Return a key that two changes share if a person can decide about both by reading one."""
    effect: object
    if change.action in ("replace", "drop") and all(text.sentences for text in change.texts):
        # The id tells apart equal sentences that reply to different questions.
        effect = tuple((row.id, row.old, row.new, row.by) for row in change.sentences)
    else:
        effect = repr((change.before, change.after))
    return change.group, change.action, tuple(change.options), effect


def _count_readers(trace: Trace) -> dict[str, int]:
    """Estimate how many customers read the wrong fact in each memory, by its name.

    A trace lists reads by commit, so memories that were written together share their readers.
    """
    by_commit: dict[int, set[CustomerId | str]] = {}
    for thread in trace.threads:
        # A thread without a user is probably a job, unless it gave the wrong answer.
        if thread.users or thread.answers:
            for commit_ts in thread.read:
                by_commit.setdefault(commit_ts, set()).update(
                    thread.customer_ids or [thread.agent_id]
                )
    by_name: dict[str, set[CustomerId | str]] = {}
    for copy in (*trace.copies, *trace.unlinked):
        by_name.setdefault(copy.name, set()).update(by_commit.get(copy.commit_ts, ()))
    return {name: len(readers) for name, readers in by_name.items()}


def _guesses_in_threads(trace: Trace) -> tuple[tuple[Sentence, ...], ...]:
    """Return the sentences in messages that only a judge considers wrong, grouped by text.

    Those marked `may_be_source` are left out, so that accepting a repair confirms no origin.
    """
    by_text: dict[str, list[Sentence]] = {}
    for sentence in trace.decided:
        is_guess = sentence.by == "judge" and sentence.states
        if is_guess and sentence.place.kind == "message" and not sentence.may_be_source:
            by_text.setdefault(sentence.text, []).append(sentence)
    return tuple(map(tuple, by_text.values()))


@dataclass(slots=True)
class _TextArrival:
    """When a memory got the text that it has now.

    Attributes:
        commit_ts: The commit since which all versions have the text, as far as they can be read.
        last_clean_version: The last version with a value that lacks the text, or 0 if none does.
    """

    commit_ts: int = 0
    last_clean_version: int = 0


async def _find_arrival(
    client: AsyncStatehouse, address: Key, current: StateResult, matcher: Matcher
) -> _TextArrival:
    arrival = _TextArrival()
    has_passed_deletion = False
    async with aclosing(_versions_back_from(client, address, current)) as versions:
        async for version in versions:
            if version.erased or version.trimmed:
                break
            if not version.exists:
                # The text arrived after this deletion, but an older value can still be restored.
                has_passed_deletion = True
            elif not matcher.is_in(version.value):
                arrival.last_clean_version = version.version
                break
            elif not has_passed_deletion:
                arrival.commit_ts = version.commit_ts
    return arrival


def _group_of(
    current: StateResult, linked_copies: list[Copy], arrival: _TextArrival, matcher: Matcher
) -> Group:
    """Return a memory's `Change.group`, which says how certain it is that the memory is wrong.

    If all its wrong sentences have verdicts, those decide. If one merely has the traced words, the
    group depends on how the words got into the memory.

    What counts is the write that brought the text into the memory, because turns that read a copy
    also rewrite memories that had the words for reasons of their own. For example, Bob's note has
    long said "paid 1000 dollars". A turn reads the wrong limit, and adds his new address to the
    note. That version is linked to the origin, but the amount in it is not, so it is `unlinked`.
    """
    deciders = matcher.deciders_of(current.value)
    if "words" not in deciders:
        return "copy" if "person" in deciders else "guessed"
    arrived_by_linked_write = any(copy.commit_ts == arrival.commit_ts for copy in linked_copies)
    if not arrived_by_linked_write:
        return "unlinked"
    latest = linked_copies[-1]
    has_changed_since_trace = not same(latest.value, current.value)
    if latest.is_uncertain or has_changed_since_trace:
        return "uncertain"
    return "copy"


async def _version_before(client: AsyncStatehouse, written: MemoryVersion) -> int:
    """Return the version that a write replaced, or 0 if there was none or it was trimmed."""
    scoped = client.with_options(namespace=written.namespace)
    try:
        before = await scoped.get_state(written.agent_id, written.key, at=written.commit_ts - 1)
    except TrimmedError:
        return 0
    return before.version if before.exists else 0


async def _plan_change(
    client: AsyncStatehouse,
    address: Key,
    current: StateResult,
    *,
    group: Group,
    version_to_restore: int,
    rewriters: Mapping[Action, Rewriter],
) -> Change:
    """Return the change of one memory, with each action that is possible, and `skip` chosen."""
    client = client.with_options(namespace=address.namespace)
    repairs: dict[Action, editing.Repair] = {}
    texts: dict[Action, tuple[TextChange, ...]] = {}
    # Only the application knows what its other keys mean, so those can only be skipped.
    if layout.is_memory(address.agent_id, address.key):
        for action, rewriter in rewriters.items():
            corrected = rewriter.corrected(current.value)
            if not same(corrected, current.value):
                item = (address.agent_id, address.key)
                repairs[action] = await editing.edit_of(client, item, current, corrected)
            texts[action] = rewriter.changes_in(current.value)
        if version_to_restore:
            restore = await _plan_restore(client, address, current, version=version_to_restore)
            if restore is not None:
                repairs["restore"] = restore
        repairs["delete"] = editing.Repair(
            agent_id=address.agent_id, current=current, value=ABSENT, source=current
        )

    options = {action: repair.value for action, repair in repairs.items()}
    options["skip"] = current.value
    return Change(
        name=name_of(address),
        namespace=address.namespace,
        agent_id=address.agent_id,
        key=address.key,
        group=group,
        version=current.version,
        before=current.value,
        action="skip",
        options=options,
        restored_version=version_to_restore if "restore" in repairs else 0,
        _repairs=repairs,
        _texts=texts,
    )


async def _plan_undo(
    client: AsyncStatehouse, address: Key, current: StateResult, repaired: WrittenVersion
) -> editing.Repair | None:
    """Return the write that undoes a repair's version, or None if the one before it is gone."""
    agent_id, key, at = address.agent_id, address.key, repaired.commit_ts - 1
    try:
        before = await client.get_state(agent_id, key, at=at, preview_bytes=0, stale=False)
        if await client.tooling.find_expired(agent_id, [key], at=at):
            return None
    except TrimmedError:
        return None
    was_deleted = not (before.exists or before.erased or before.trimmed)
    if was_deleted:
        return editing.Repair(agent_id, current, value=ABSENT, source=current)
    return await _plan_restore(client, address, current, version=repaired.version - 1)


async def _plan_restore(
    client: AsyncStatehouse, address: Key, current: StateResult, *, version: int
) -> editing.Repair | None:
    """Return the write that restores a version, or None if that version's value is gone."""
    item = (address.agent_id, address.key)
    try:
        repair = await editing.plan_restore(client, item, version)
    except (NotFoundError, TrimmedError):
        return None
    # The write's condition must be the version that was examined here, not one read later.
    return replace(repair, current=current)


# -- Reading a memory


async def _read_current(client: AsyncStatehouse, address: Key) -> StateResult:
    scoped = client.with_options(namespace=address.namespace)
    read = scoped.get_state(address.agent_id, address.key, verified=True, stale=False)
    current: StateResult = await read
    return current


def _versions_back_from(
    client: AsyncStatehouse, address: Key, current: StateResult
) -> AsyncGenerator[KeyVersion, None]:
    """Return the versions of a key from `current` back to the first."""
    scoped = client.with_options(namespace=address.namespace)
    return scoped.history(
        address.agent_id, address.key, after_version=current.version + 1, reverse=True
    )


def _new_id() -> str:
    return ID_PREFIX + uuid4().hex[:16]
