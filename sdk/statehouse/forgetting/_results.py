"""What the public `forget` and `export_customer` return and raise.

These types are public, so they have only what a program acts on. Unlike the working report in
`_customer/report.py`, they do not hold the request, whose checked texts must reach no log.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from statehouse.errors import StatehouseError
from statehouse.forgetting._customer import items as found
from statehouse.forgetting._customer import report as reports
from statehouse.models.state import Model


@dataclass(frozen=True, slots=True, kw_only=True)
class Item(Model):
    """Something that holds, or may hold, the customer's data.

    Attributes:
        name: Its name for `erase=` and `keep=`, such as `ticket-7` or `memories/u217/address`.
        kind: `thread`; `memory`, also for a namespace of them or any other single key; `agent` if
            it has the customer's attributes but is no thread; `copy` if a fork or a merge may
            have copied values; `requests` for a thread's recorded model requests; or `keys` for
            your own keys in the agent of a LangGraph thread, which have a name such as `bank/*`.
        why: Why it was proposed, or why it is not erased, in words. May be empty.
        forks: For a selected or shared item, the forks that would be erased with it.
        other_writers: For a proposed memory or namespace, the other customers who are known to
            have written there, such as `user_id=u2`. One with the customer's own id is named by
            what sets them apart, such as `tenant=globex`.
    """

    name: str
    kind: str
    why: str
    forks: tuple[str, ...]
    other_writers: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Report(Model):
    """What is erased and what remains, as read back from the cluster.

    Attributes:
        problems: Why the request has not succeeded, in words. Empty if it has. After a dry run,
            the problems that would remain once `selected` is erased.
        is_complete: Whether there are no problems, `check=` confirms that, and the request covers
            the whole customer. One for only some memories, or with tags beside metadata, does not,
            and neither does one that leaves threads. False after a dry run.
        threads_left: How many threads have the customer's id, but not the request's tags. They are
            no problem. Those of another tenant count only if the id is unique.
        erased: What reads back as empty, including what earlier calls with this filter erased.
        selected: What is yet to be erased. Except in a dry run, it was written during the call, or
            it was shared with a customer whom the same call has forgotten.
        proposed: What may be the customer's. Pass each name in `erase=` or `keep=`.
        shared: Threads that are someone else's too. Pass `include_shared=True`, or `keep=`.
        kept: What `keep=` has kept.
        failed: What could not be erased.
        gaps: The names of what could not be examined, accepted or not, by the kinds of `accept=`.
        findings: The names of the places in which a text of `check=` remains, or would remain.
        waiting: The members that have not confirmed that they cleared their disks.
        unlinked: The names of the remaining memories that were written outside any thread, as by
            a web route. They are no problem, but only a name or `check=` shows whose they are.
        imported_for_others: How many imported memories are taken to be other users', judging only
            by their names and by `check=`.
        written_by_others: The names of the remaining memories that have the customer's id in their
            name, but that another user wrote under their own id or tenant. Unless the tenant
            differs, that takes an id of only digits. They are taken to be that user's, and are no
            problem. If they are the customer's, pass their namespace in `memories=`.
        recorded_requests: The threads that read an erased memory, and whose recorded model requests
            this call has erased, or would erase. Their conversations stay.
        warnings: What may come back although the call has succeeded, and what to do, in words. A
            running turn may still record an erased memory that is not named after the customer.
        trimmed: If retention has trimmed anything, says in words that this was not searched, and
            when it leaves the nodes' files. Otherwise empty.
        note_count: How many commits of `selected` would lose their note, which is their `actor`,
            `reason` and `extra`. Here and below, a commit counts once for each item that it wrote.
        shared_note_count: How many of those also wrote another item, or a value that stays.
        denied_note_count: How many notes of `erased` and `selected` stay, because their commit also
            wrote another namespace, or an agent that the caller may not erase.
        old_note_count: How many stay because they are from before feature level 7. A note that
            stays is a problem only if it has a text of `check=`.
    """

    problems: tuple[str, ...]
    erased: tuple[Item, ...]
    selected: tuple[Item, ...]
    proposed: tuple[Item, ...]
    shared: tuple[Item, ...]
    kept: tuple[Item, ...]
    failed: tuple[Item, ...]
    gaps: dict[str, tuple[str, ...]]
    findings: tuple[str, ...]
    waiting: tuple[str, ...]
    unlinked: tuple[str, ...] = ()
    imported_for_others: int = 0
    written_by_others: tuple[str, ...] = ()
    recorded_requests: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    trimmed: str = ""
    note_count: int = 0
    shared_note_count: int = 0
    denied_note_count: int = 0
    old_note_count: int = 0
    is_complete: bool = False
    threads_left: int = 0


class ForgetIncompleteError(StatehouseError):
    """`forget` erased what it could, but data of the customer may remain. It is safe to repeat.

    Attributes:
        report: What is erased, and what is left to do. Its `problems` are never empty.
    """

    def __init__(self, report: Report) -> None:
        super().__init__(
            f"{len(report.erased):,} item(s) are erased, but data of the customer may remain:"
            f" {'; '.join(report.problems)}. Resolve that with this error's `report`, and repeat"
            " the call"
        )
        self.report = report

    def __reduce__(self) -> tuple[Any, ...]:
        # Task queues copy errors between processes, by default by passing the message to the class.
        return type(self), (self.report,), vars(self)


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportReport(Model):
    """What a customer's copy has, and what it leaves out.

    Attributes:
        problems: Why the copy may be incomplete, in words. Empty if nothing is undecided.
        included: What is in the file.
        proposed: What may be the customer's. Pass each name in `include=` or `omit=`.
        shared: Threads that may be someone else's too. Decide about them in the same way.
        omitted: What `omit=` has left out.
        gaps: The names of what could not be attributed or decoded, accepted or not, by the kinds of
            `accept=`. The rest of an `undecoded` item is in the file.
        written_by_others: As in `Report`. They are left out, and are no problem.
        unlinked: As in `Report`. They are left out, and are no problem.
        trimmed: If retention has trimmed anything, says so in words. Otherwise empty.
        threads_left: As in `Report`.
    """

    problems: tuple[str, ...]
    included: tuple[Item, ...]
    proposed: tuple[Item, ...]
    shared: tuple[Item, ...]
    omitted: tuple[Item, ...]
    gaps: dict[str, tuple[str, ...]]
    written_by_others: tuple[str, ...]
    unlinked: tuple[str, ...]
    trimmed: str
    threads_left: int = 0


class ExportIncompleteError(StatehouseError):
    """`export_customer` wrote its file, but left out what may be the customer's.

    Attributes:
        report: What is in the file, and what is left to decide. Its `problems` are never empty.
    """

    def __init__(self, report: ExportReport) -> None:
        super().__init__(
            f"{len(report.included):,} item(s) were written, but the copy may be incomplete:"
            f" {'; '.join(report.problems)}. Decide with this error's `report`, and repeat the call"
        )
        self.report = report

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.report,), vars(self)


def public_report(report: reports.Report, *, is_dry_run: bool) -> Report:
    """Return the part of a working report that programs can rely on."""

    def items(state: found.ItemState) -> tuple[Item, ...]:
        return public_items(report.having(state))

    findings = report.check.findings if report.check else ()
    return Report(
        problems=tuple(report.expected_problems if is_dry_run else report.problems),
        is_complete=report.is_complete and not is_dry_run,
        threads_left=report.threads_left,
        erased=items("erased"),
        selected=items("selected"),
        proposed=items("proposed"),
        shared=items("shared"),
        kept=items("kept"),
        failed=items("failed"),
        gaps={gap.kind: gap.names for gap in report.gaps},
        findings=tuple(finding.name for finding in findings),
        waiting=report.waiting,
        unlinked=report.unlinked,
        imported_for_others=report.imported_for_others,
        written_by_others=report.written_by_others,
        recorded_requests=report.requests.threads,
        warnings=tuple(report.warnings),
        trimmed=report.trimmed_summary,
        **report.notes._asdict(),
    )


def public_items(items: Iterable[found.Item]) -> tuple[Item, ...]:
    """Return the part of some items that programs can rely on."""
    return tuple(map(_public_item, items))


def _public_item(item: found.Item) -> Item:
    return Item(
        name=item.name,
        kind=item.kind,
        why=item.why,
        forks=item.forks,
        other_writers=tuple(user.condition for user in item.other_writers),
    )
