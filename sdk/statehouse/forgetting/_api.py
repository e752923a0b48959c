"""The public calls, which check a program's arguments and run `_customer` or `_access`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypedDict

from statehouse._toolkit.both_clients import for_both_clients
from statehouse.conversations._decoding.tagging import as_label
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.errors import InvalidRequestError, StatehouseError
from statehouse.forgetting._access.request import AccessRequest, about_a_copy
from statehouse.forgetting._customer.request import Request
from statehouse.forgetting._results import (
    ExportIncompleteError,
    ExportReport,
    ForgetIncompleteError,
    Report,
    public_report,
)
from statehouse.memories import store_layout

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse
    from statehouse.forgetting._customer.batch import Job

_MEMORIES_ADVICE: Final = 'memories must be a list of tuples, such as [("memories", "u217")]'


class Customer(TypedDict, total=False):
    """One customer of `forget_many`. Each key is the argument of `forget` with that name."""

    metadata: Mapping[str, str | int | float | bool] | None
    tags: Iterable[str]
    memories: Iterable[tuple[str, ...] | str]
    check: Iterable[str]
    erase: Iterable[str]
    keep: Iterable[str]
    include_shared: bool
    accept: Mapping[str, int] | None
    reason: str
    actor: str


@for_both_clients
async def forget(
    client: AsyncStatehouse,
    /,
    *,
    metadata: Mapping[str, str | int | float | bool] | None = None,
    tags: Iterable[str] = (),
    memories: Iterable[tuple[str, ...] | str] = (),
    check: Iterable[str] = (),
    erase: Iterable[str] = (),
    keep: Iterable[str] = (),
    include_shared: bool = False,
    accept: Mapping[str, int] | None = None,
    reason: str = "",
    actor: str = "",
    dry_run: bool = False,
    timeout: float | timedelta = 600.0,
) -> Report:
    """Permanently erase a customer's threads and memories, from all history and all disks.

    Like `statehousectl forget --yes`, it erases only what is certainly the customer's, and takes
    decisions about the rest as arguments. It also succeeds for a user who has no data, or was
    forgotten before. After an error or a cancellation, make the same call again.

    Other threads that read an erased memory lose their recorded model requests, and keep their
    conversations.

    It cannot tell whose your own keys and effect records are. To have them proposed, give their
    agent the attribute `user_id`, or pass `check`. Those in the agent of a LangGraph thread are
    proposed too, and `erase=["own-keys"]` accepts them all. Pass that only if you check who owns
    each thread id, because a customer could otherwise name one of your own agents.

    Args:
        client: A client that may read and erase its whole namespace.
        metadata: Whose threads to erase, such as `{"user_id": "u217"}`. Deleted threads and forks
            are included. Values are compared as text, so 7 finds "7". If ids are unique only within
            a tenant, name the tenant too.
        tags: Tags that the threads must all have.
        memories: Namespaces of the LangGraph store to erase with all below them, or single items.
            Each is a tuple of labels, as in `[("memories", "u217")]`, or a name with a slash from
            a report. Prefer tuples, in which an id needs no escaping. With `metadata` or `tags`, a
            namespace is only proposed unless its labels identify the customer, and so is any name
            under which another customer's run wrote. The writer is unknown for what was imported,
            or written outside a graph or in a thread without a user, so name only the customer's
            own memories. Without a filter, a namespace in which several customers wrote is only
            proposed.
        check: Texts that must no longer occur, such as an email address. All history is searched
            for them, and what has them is proposed. They are not stored.
        erase: The names of the proposals to erase.
        keep: The names of the proposals and shared threads to keep. An agent, such as `orders`,
            stands for all of its keys that are proposed and not in `erase`.
        include_shared: Also erase the threads that other users share.
        accept: How many places may stay unexamined, by kind: `no-user`, `lost-link` or
            `unsearched`. For example, `{"no-user": 20}`.
        reason: Stored with each erasure and never erased, so name the request and not the person.
            Required unless `dry_run` is set.
        actor: Who erases. It is stored like the reason.
        dry_run: Only report what would be erased and what would remain.
        timeout: How long to wait for all members to clear their disks, in seconds or as a
            timedelta. A member that has not done so by then is a problem.

    Returns:
        The report. It has no problems, unless this is a dry run.

    Raises:
        ForgetIncompleteError: The report has problems. A dry run never raises this.
        InvalidRequestError: An argument is invalid, or a decision cannot apply. Or an id, a tag or
            a memory's name matches nothing as given, but does without surrounding whitespace,
            invisible characters or a final `.0`. Or the id is not random, and is used in several
            tenants, of which `metadata` names none. Nothing was erased.
        MixedClustersError: The client's addresses belong to two clusters. Nothing was erased.
        NotFoundError: Only memories were named, and one never existed. Nothing was erased.
        StatehouseError: No report could be made, as when the cluster is unavailable. Part of the
            data may be erased.
    """
    customer: Customer = {
        "metadata": metadata,
        "tags": tags,
        "memories": memories,
        "check": check,
        "erase": erase,
        "keep": keep,
        "include_shared": include_shared,
        "accept": accept,
        "reason": reason,
        "actor": actor,
    }
    (result,) = await forget_many(client, [customer], dry_run=dry_run, timeout=timeout)
    if isinstance(result, StatehouseError):
        raise result
    return result


@for_both_clients
async def forget_many(
    client: AsyncStatehouse,
    customers: Iterable[Customer],
    /,
    *,
    dry_run: bool = False,
    timeout: float | timedelta = 600.0,
    on_progress: Callable[[str], object] | None = None,
) -> list[Report | StatehouseError]:
    """Forget many customers at once, for far less than a `forget` for each would cost.

    They share the search for their texts, the scan for the readers of their memories, and the wait
    for the disks. It erases nothing that those calls, made in this order, would spare. The reports
    are read at the end, so a check may pass, or a proposal be gone, because another customer of the
    batch was erased. After a crash or a cancellation, make the same call again.

    **A customer's error is returned, not raised**, and stops no other. So look at every result.

    Args:
        client: A client that may read and erase its whole namespace.
        customers: For each customer, a dict of the arguments of `forget`, such as
            `{"metadata": {"user_id": "u217"}, "reason": "request 4711"}`.
        dry_run: Only report what `forget` would erase and leave for each, if they were alone.
        timeout: As for `forget`. A member that has not cleared its disk is a problem for every
            customer, because one's data may have gone with another's.
        on_progress: Called often, with a line of text that describes the current step. It may name
            a thread or a memory.

    Returns:
        For each customer, in order, the report that `forget` would return or the error that it
        would raise. Once the cluster no longer answers, all remaining customers get an error.

    Raises:
        InvalidRequestError: `customers`, `timeout` or `on_progress` is invalid. Nothing was erased.
    """
    # Not at the top, because the command line must show its help without loading gRPC.
    from statehouse.forgetting._customer.batch import Job
    from statehouse.forgetting._customer.procedure import Procedure

    if isinstance(customers, str | Mapping) or not isinstance(customers, Iterable):
        raise _invalid("customers must be a list of dicts, each with the arguments of forget")
    if on_progress is not None and not callable(on_progress):
        raise _invalid("on_progress must be a function")
    wait_s = _seconds(timeout)

    entries: list[Job | InvalidRequestError] = []
    for customer in customers:
        try:
            request = _request(customer)
            actor, reason = _actor_and_reason(customer, request, dry_run=dry_run)
        except InvalidRequestError as error:
            entries.append(error)
        else:
            entries.append(Job(request, actor=actor, reason=reason))

    jobs = [entry for entry in entries if isinstance(entry, Job)]
    now = datetime.max.replace(tzinfo=UTC)  # Only an age in the filter would use it.
    procedure = Procedure(client, jobs, now, on_progress or _ignore_progress)
    await (procedure.preview() if dry_run else procedure.forget(wait_s=wait_s))
    return [_result(entry, dry_run) if isinstance(entry, Job) else entry for entry in entries]


@for_both_clients
async def export_customer(
    client: AsyncStatehouse,
    file: str | os.PathLike[str],
    /,
    *,
    metadata: Mapping[str, str | int | float | bool] | None = None,
    tags: Iterable[str] = (),
    memories: Iterable[tuple[str, ...] | str] = (),
    include: Iterable[str] = (),
    omit: Iterable[str] = (),
    include_shared: bool = False,
    accept: Mapping[str, int] | None = None,
) -> ExportReport:
    """Write a copy of a customer's conversations and memories, for an access request.

    The copy has the threads that `forget` would erase, and the memories under the customer's id
    that no other user wrote, with their earlier and deleted versions. A folder such as `orders/7`,
    whose id is only a number, is proposed unless the customer's runs wrote there. The copy never
    has recorded model requests. Nothing in the cluster changes.

    Args:
        client: A client with the permissions of `forget`. Everything is read through it.
        file: The path of the copy, as JSON Lines that only its owner can read. An existing file is
            replaced once the copy is whole.
        metadata: As for `forget`.
        tags: As for `forget`.
        memories: As for `forget`.
        include: The names of the proposals and shared threads to copy.
        omit: The names of the proposals, threads and memories to leave out.
        include_shared: Also copy the threads that other users share.
        accept: How many places may be missing, by kind: `no-user`, `lost-link` or `undecoded`.

    Returns:
        The report. It has no problems.

    Raises:
        ExportIncompleteError: The file was written, but the report has problems.
        InvalidRequestError: As for `forget`. The file is unchanged, as after the errors below.
        NotFoundError: Only memories were named, and one never existed.
        OSError: The file cannot be written.
    """
    # Not at the top, because the command line must show its help without loading gRPC.
    from statehouse.forgetting._access.export import export

    with about_a_copy():
        if not isinstance(file, str | os.PathLike):
            raise _invalid("file must be a path")
        customer: Customer = {
            "metadata": metadata,
            "tags": tags,
            "memories": memories,
            "erase": _strings(include, "include"),
            "keep": _strings(omit, "omit"),
            "include_shared": include_shared,
        }
        request = AccessRequest.of(_request(customer), _counts(accept or {}))
    now = datetime.max.replace(tzinfo=UTC)  # Only an age in the filter would use it.
    path = Path(os.path.expanduser(file))
    report = await export(client, request, path, now, _ignore_progress)
    if report.problems:
        raise ExportIncompleteError(report)
    return report


def _request(customer: Customer) -> Request:
    if not isinstance(customer, Mapping):
        raise _invalid("a customer must be a dict with the arguments of forget")
    # A mistyped `check` would otherwise let the request succeed without one.
    for name in customer:
        if name not in Customer.__optional_keys__:
            raise _invalid(f"a customer has no argument {name!r}")
    memories = customer.get("memories", ())
    if not isinstance(memories, Iterable):
        raise _invalid(_MEMORIES_ADVICE)
    # The text "false", as from a CSV file, would count as true and erase other users' messages.
    include_shared = customer.get("include_shared") or False
    if include_shared not in (True, False):
        raise _invalid("include_shared must be True or False")
    return Request(
        ThreadFilter(
            where=_conditions(customer.get("metadata") or {}),
            tag=_strings(customer.get("tags", ()), "tags"),
        ),
        memories=tuple(_memory_name(memory) for memory in memories),
        include_shared=include_shared,
        erase=frozenset(_strings(customer.get("erase", ()), "erase")),
        keep=frozenset(_strings(customer.get("keep", ()), "keep")),
        checks=_strings(customer.get("check", ()), "check"),
        accept=_counts(customer.get("accept") or {}),
    )


def _actor_and_reason(customer: Customer, request: Request, *, dry_run: bool) -> tuple[str, str]:
    actor, reason = customer.get("actor") or "", customer.get("reason") or ""
    if not isinstance(reason, str) or not (dry_run or reason.strip()):
        raise _invalid('pass a reason to record, such as reason="request 4711"')
    if not isinstance(actor, str):
        raise _invalid("actor must be a string")
    request.check_reason(reason, actor)
    return actor, reason


def _result(job: Job, dry_run: bool) -> Report | StatehouseError:
    if job.error is not None:
        return job.error
    report = public_report(job.report, is_dry_run=dry_run)
    return ForgetIncompleteError(report) if report.problems and not dry_run else report


def _conditions(metadata: Mapping[str, object]) -> tuple[str, ...]:
    """Return metadata as the command takes it, so that either can continue the other's request."""
    if not isinstance(metadata, Mapping):
        raise _invalid('metadata must be a dict, such as {"user_id": "u217"}')
    conditions = []
    for name, value in metadata.items():
        if not isinstance(name, str) or "=" in name:
            raise _invalid(f"the metadata name {name!r} must be a string without '='")
        text = as_label(value)
        if text is None:
            raise _invalid(f"the value of {name} must be a string, a number or a boolean")
        conditions.append(f"{name}={text}")
    return tuple(conditions)


def _memory_name(memory: tuple[str, ...] | str) -> str:
    if not isinstance(memory, str):
        return store_layout.namespace_name(_strings(memory, "a memory's labels"))
    # Taken as two names, `memories=("memories", "u217")` would name every customer's memories.
    if "/" not in memory:
        raise _invalid(_MEMORIES_ADVICE)
    return memory


def _strings(values: Iterable[str], argument: str) -> tuple[str, ...]:
    if isinstance(values, str) or not isinstance(values, Iterable):
        raise _invalid(f"{argument} must be a list or tuple of strings")
    strings = tuple(values)
    if not all(isinstance(value, str) for value in strings):
        raise _invalid(f"{argument} must have only strings")
    return strings


def _counts(accept: Mapping[str, int]) -> dict[str, int]:
    if not isinstance(accept, Mapping):
        raise _invalid('accept must be a dict, such as {"no-user": 20}')
    for kind, count in accept.items():
        if type(count) is not int or count < 0:
            raise _invalid(f"the accepted count of {kind} must be an integer, and not negative")
    return dict(accept)


def _seconds(timeout: float | timedelta) -> float:
    seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
    is_valid = isinstance(seconds, int | float) and seconds >= 0
    if not is_valid:
        raise _invalid("timeout must be a number of seconds or a timedelta, and not negative")
    return seconds


def _invalid(problem: str) -> InvalidRequestError:
    return InvalidRequestError(f"{problem}; nothing was erased")


def _ignore_progress(_step: str) -> None:
    pass
