"""The report of what is erased and what remains."""

from collections.abc import Callable, Container
from dataclasses import dataclass, field, replace
from typing import Any, Final, get_args

from statehouse._shared.suggestions import Target
from statehouse.forgetting._customer.items import Gap, Item, ItemState, first_names
from statehouse.forgetting._customer.notes import NoteCounts
from statehouse.forgetting._customer.request import Request, has_customers_id, without_narrowing
from statehouse.models.state import Model

ProgressCallback = Callable[[str], object]
"""Receives a line of text that describes the current step, and replaces the previous line."""

LIMITS: Final = (
    "This covers one namespace. Names, backups, and text that your application copied"
    " elsewhere or still holds are not erased."
)
RUNNING_TURNS: Final = (
    "A turn that was running during the erasure may still record an erased memory in its model"
    " requests. Repeat this erasure once such turns have ended."
)
UNREADABLE: Final = "you may not read every agent in this namespace, so data may have been missed"


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordedRequests(Model):
    """The recorded model requests of the threads that read some memories. See `requests.py`.

    Attributes:
        threads: The threads whose requests are erased, or in a preview would be.
        failures: For each thread whose requests remain, why they do.
        kept: The threads whose requests the operator has decided to keep.
        is_incomplete: Whether there may be further threads, which the caller may not read.
        namespace_has_recorded: Whether any thread of the namespace has recorded a request. If none
            has, the threads that read the memories were not looked for.
    """

    threads: tuple[str, ...] = ()
    failures: dict[str, str] = field(default_factory=dict)
    kept: tuple[str, ...] = ()
    is_incomplete: bool = False
    namespace_has_recorded: bool = False

    @property
    def summary(self) -> str:
        """A phrase that counts `threads`, and names the first few."""
        return (
            f"the recorded model requests of {len(self.threads):,} thread(s) that may quote an"
            f" erased memory ({first_names(self.threads)}); their conversations stay"
        )

    def without(self, threads: Container[str]) -> "RecordedRequests":
        """Return the same, except for some threads."""
        return replace(
            self,
            threads=tuple(name for name in self.threads if name not in threads),
            failures={name: why for name, why in self.failures.items() if name not in threads},
        )


def describe_threads_left(count: int) -> str:
    """Return a sentence about `Report.threads_left`."""
    return (
        f"The filter leaves {count:,} other thread(s) with this id, so this may not be the whole"
        " customer."
    )


@dataclass(frozen=True, slots=True)
class Finding(Model):
    """A thread, memory or agent in which a checked text remains.

    Attributes:
        name: Its name, which may itself contain the text.
        agent_id: Its agent.
        key: The key of a memory. Empty for anything else.
        places: Where the text is, in words.
        texts: Which of the texts are there, counted from 1.
    """

    name: str
    agent_id: str
    key: str
    places: tuple[str, ...]
    texts: tuple[int, ...]

    @property
    def summary(self) -> str:
        """A phrase that says which texts are where, without quoting them."""
        numbers = ", ".join(str(number) for number in self.texts)
        return f"text {numbers} is in {', '.join(self.places)}"


@dataclass(frozen=True, slots=True)
class Check(Model):
    """The result of searching all history for the request's texts.

    Attributes:
        findings: Where they remain.
        unsearched: The names of the threads, memories and agents that have `encrypted` versions.
        encrypted: The versions that could not be searched, being encrypted or compressed.
        embedded: The versions that were searched, except for images or other binary data in them.
        is_limited: Whether the caller may not read every agent.
        is_in_selection: In a preview, whether a text is in what would be erased. Such places are
            no `findings`.
        is_trimmed: Whether retention has trimmed any history, which cannot be searched.
        in_lasting_notes: The kinds of notes that have a text and cannot be erased, in words.
    """

    findings: tuple[Finding, ...]
    unsearched: tuple[str, ...]
    encrypted: int
    embedded: int
    is_limited: bool
    is_in_selection: bool = False
    is_trimmed: bool = False
    in_lasting_notes: tuple[str, ...] = ()

    @property
    def summary(self) -> str:
        """One or two sentences that say what was searched, and the result."""
        history = "the kept history" if self.is_trimmed else "all history"
        scope = "what you may read" if self.is_limited else history
        if self.encrypted:
            scope += f", except {self.encrypted:,} encrypted value(s)"
        count = len(self.findings)
        if not self.is_in_selection:
            result = f"found in {count:,} place(s)" if count else "not found"
        elif count:
            result = f"found in what would be erased, and in {count:,} other place(s)"
        else:
            result = "in what would be erased, and found nowhere else"
        summary = f"Searched {scope}: {result}."
        if self.embedded:
            summary += (
                f" Images and other binary data in {self.embedded:,} value(s) were not searched."
            )
        return summary


@dataclass(frozen=True, slots=True)
class Report:
    """The state of a request, as read from the cluster.

    Attributes:
        request: The request.
        items: All that was found, in the order in which it was found.
        unknown: Why something may be missing from `items`, where that cannot be counted.
        gaps: What could not be attributed or searched. None of them is empty.
        unlinked: The memories that were written outside any thread, and are not in `items`.
        imported_for_others: How many imported memories are named after other known users.
        written_by_others: The memories that have the customer's id in their name, and are not in
            `items` because another customer wrote them under their own id.
        threads_left: How many threads have the customer's id, but fail another condition of the
            filter. Those of other tenants count only if the id is unique.
        requests: Those of the threads that read the erased or selected memories. Their failures
            are in `items` too.
        check: None if no text was searched.
        waiting: The members that have not confirmed that they cleared their disks.
        may_be_mistyped: Whether the filter matches no thread, although the customer may have some.
        marks: See `Identity`.
        examined_at: The last commit before it was read.
        purge_deadline_days: Within how many days trimmed history leaves a node's files, or 0 if it
            has no deadline. None if retention has never trimmed anything.
        target: The cluster and the namespace, for the commands that it suggests.
    """

    request: Request
    items: tuple[Item, ...]
    unknown: tuple[str, ...] = ()
    gaps: tuple[Gap, ...] = ()
    unlinked: tuple[str, ...] = ()
    imported_for_others: int = 0
    written_by_others: tuple[str, ...] = ()
    threads_left: int = 0
    requests: RecordedRequests = field(default_factory=RecordedRequests)
    check: Check | None = None
    waiting: tuple[str, ...] = ()
    may_be_mistyped: bool = False
    marks: frozenset[str] = frozenset()
    examined_at: int = 0
    purge_deadline_days: int | None = None
    target: Target = field(default_factory=Target)

    def with_unknown(self, text: str) -> "Report":
        """Return the report with one more reason why something may be missing, unless it has it."""
        if text in self.unknown:
            return self
        return replace(self, unknown=(*self.unknown, text))

    def with_gap(self, gap: Gap) -> "Report":
        """Return the report with one more gap, unless that is empty."""
        return replace(self, gaps=(*self.gaps, gap)) if gap.count else self

    def having(self, *states: ItemState) -> list[Item]:
        """Return the items in some states."""
        return [item for item in self.items if item.state in states]

    def groups(self, *states: ItemState) -> dict[str, list[Item]]:
        """Return the items in some states, by the name that decides about them together."""
        groups: dict[str, list[Item]] = {}
        for item in self.having(*states):
            groups.setdefault(item.group or item.name, []).append(item)
        return groups

    @property
    def notes(self) -> NoteCounts:
        """The notes that are yet to be erased, and those of selected or erased items that stay."""
        items = self.having("selected", "erased")
        # A fork may be an item of its own too.
        in_forks = {item.address.in_agent(fork) for item in items for fork in item.forks}
        return NoteCounts.total(item.notes for item in items if item.address not in in_forks)

    @property
    def accepted_gaps(self) -> list[Gap]:
        """The gaps that the operator has accepted."""
        return [gap for gap in self.gaps if self.request.accepts(gap)]

    @property
    def open_gaps(self) -> list[Gap]:
        """The gaps that fail the request."""
        return [gap for gap in self.gaps if not self.request.accepts(gap)]

    @property
    def is_complete(self) -> bool:
        """Whether the request has succeeded for the whole customer, and a check confirms it.

        Without a check, success shows only that the items which were found are erased.
        """
        return self.check is not None and self.covers_customer and not self.problems

    @property
    def covers_customer(self) -> bool:
        """Whether it is about all of a customer's data, and not some threads or memories."""
        return bool(self.request.filter) and not self.narrowing_summary

    @property
    def narrowing_summary(self) -> str:
        """A sentence that says what the filter leaves of the customer. Empty if it cannot."""
        if self.threads_left:
            return describe_threads_left(self.threads_left)
        if self.request.filter != without_narrowing(self.request.filter):
            return "The filter leaves 0 other threads now, but does not ask for the whole customer."
        return ""

    @property
    def check_summary(self) -> str:
        """A sentence that says which search was made, if any."""
        return self.check.summary if self.check else "No text was searched."

    @property
    def trimmed_summary(self) -> str:
        """Sentences about the history that retention has trimmed. Empty if there is none."""
        days = self.purge_deadline_days
        if days is None:
            return ""
        fate = f"It leaves a running node's files within {days} day(s) of being trimmed"
        if not days:
            fate = "It may stay in the nodes' files indefinitely, because they do not purge it"
        return f"What retention has trimmed cannot be searched or erased. {fate}."

    @property
    def unlinked_summary(self) -> str:
        """Sentences about the memories that only their names attribute. Empty without any."""
        evidence = "their names and the checked texts" if self.check else "their names"
        sentences = []
        if self.unlinked:
            sentences.append(
                f"{len(self.unlinked):,} memory item(s) were written outside any thread, so only"
                f" {evidence} could show that they are this customer's."
            )
        if self.imported_for_others:
            sentences.append(
                f"{self.imported_for_others:,} imported memory item(s) are taken to be other"
                f" users', judging only by {evidence}."
            )
        if self.written_by_others:
            sentences.append(
                f"{len(self.written_by_others):,} memory item(s), such as"
                f" {self.written_by_others[0]}, have this customer's id in their name, but are"
                " taken to belong to other users, who wrote them under their own id. If they are"
                " this customer's, name their namespace as the memories to erase."
            )
        return " ".join(sentences)

    @property
    def warnings(self) -> list[str]:
        """Sentences about what may come back after the erasure, even if it has succeeded."""
        # The customer's own runs are stopped, and others rarely read what is named after them. A
        # shared memory such as `cases/17` may be in the prompt of anyone's running turn.
        has_erased_shared_memory = any(
            item.address.is_in_store and not has_customers_id(self.request.filter, item.address)
            for item in self.having("erased")
        )
        if has_erased_shared_memory and self.requests.namespace_has_recorded:
            return [RUNNING_TURNS]
        return []

    @property
    def problems(self) -> list[str]:
        """After `forget`: why the request has not succeeded. Empty if it has."""
        problems = []
        if selected := self.having("selected"):
            problems.append(
                f"{len(selected):,} item(s) were written after the preview, or are no longer"
                " shared; repeat the request"
            )
        return problems + self.expected_problems

    @property
    def expected_problems(self) -> list[str]:
        """The problems that erasing the selected items would not solve."""
        problems = []
        if self.may_be_mistyped:
            problems.append(self._no_match_problem())
        if failed := self.having("failed"):
            problems.append(f"{len(failed):,} item(s) could not be erased")
        if undecided := self.having("proposed", "shared"):
            problems.append(f"{len(undecided):,} proposal(s) or shared thread(s) are undecided")
        if self.waiting:
            problems.append(f"the disks of {', '.join(self.waiting)} are not yet purged")
        if self.check and self.check.findings:
            problems.append("a checked text remains")
            problems += [f"a checked text is in {why}" for why in self.check.in_lasting_notes]
        for gap in self.open_gaps:
            if gap.kind in self.request.accept:
                accepted_count = self.request.accept[gap.kind]
                problems.append(f"{gap.description}; only {accepted_count:,} were accepted")
            else:
                problems.append(gap.description)
        problems.extend(self.unknown)
        return problems

    @property
    def has_thread(self) -> bool:
        """Whether the request has led to a thread, even one that is shared or erased by now."""
        chosen = self.having("selected", "erased", "failed")
        has_shared_item = any(item.is_shared for item in self.items)
        return has_shared_item or any(item.kind == "thread" for item in chosen)

    def _no_match_problem(self) -> str:
        if self.request.may_store_run_id:
            return (
                f"no thread matches {self.request.filter}; check the filter, or leave it out to"
                " erase only the memories that you name"
            )
        erasures = self.target._replace(namespace=None).command("erasures")
        return (
            "no thread matches. The filter has a checked text, so it is not recorded, and"
            " an earlier erasure cannot be told from a mistyped filter. If an earlier run"
            f" exited with 0, it was complete; `{erasures}` lists what it erased,"
            " with its reason. Otherwise check the filter, and pass any memories that it left"
            " as --memories"
        )

    def to_dict(self) -> dict[str, Any]:
        """Return a JSON-compatible dict, with a list of items for each state."""
        document: dict[str, Any] = {}
        for state in get_args(ItemState):
            document[state] = [item.to_dict() for item in self.having(state)]
        document["unknown"] = list(self.unknown)
        document["gaps"] = [
            {
                "kind": gap.kind,
                "count": gap.count,
                "names": list(gap.names),
                "is_accepted": self.request.accepts(gap),
            }
            for gap in self.gaps
        ]
        document["unlinked"] = list(self.unlinked)
        document["imported_for_others"] = self.imported_for_others
        document["written_by_others"] = list(self.written_by_others)
        document["threads_left"] = self.threads_left
        document["recorded_requests"] = list(self.requests.threads)
        document["check"] = self.check.to_dict() if self.check else None
        document |= self.notes._asdict()
        document["trimmed"] = self.trimmed_summary
        document["waiting"] = list(self.waiting)
        document["warnings"] = self.warnings
        return document
