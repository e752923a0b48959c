"""Decides whose a thread or a memory is. It reads nothing: `evidence.py` has done that.

    own        The evidence shows that it is the customer's.
    proposed   It may be, so a person has to decide.
    other      The evidence shows that it is someone else's.

A guess may lead to `proposed`, and never to `other`. In particular, a tenant that came with a clerk
counts if it is the one that the request names. If it differs it proves nothing, because the clerk
may work for the operator.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from statehouse.config import user_metadata
from statehouse.conversations import ids
from statehouse.conversations._decoding.tagging import Labels, Pair, attribute_value
from statehouse.conversations.users import User
from statehouse.forgetting._customer import memories
from statehouse.forgetting._customer.identity import Identity, are_several
from statehouse.forgetting._customer.items import Address
from statehouse.forgetting._customer.request import (
    customer_ids,
    has_customers_id,
    identifying_conditions,
    names_customer,
    user_conditions,
)
from statehouse.forgetting._customer.thread_history import ThreadHistory, users_in
from statehouse.models.memories import MemoryVersion

Owner = Literal["own", "proposed", "other"]


@dataclass(frozen=True, slots=True)
class Verdict:
    """Whose something is.

    Attributes:
        owner: See above. A thread that is `own` may have had `others` too, and is then shared.
        doubt: What keeps it from being `own`, if that is worth saying and `others` do not.
        others: The other users and tenants that it names, such as `tenant=globex`.
        is_tenant_unknown: Whether it has the customer's id, but perhaps in another tenant.
    """

    owner: Owner
    doubt: str = ""
    others: tuple[User, ...] = ()
    is_tenant_unknown: bool = False


class Label(NamedTuple):
    """Whether a label of a folder is the id of a known user, or of a known tenant."""

    is_user: bool = False
    is_tenant: bool = False


@dataclass(frozen=True, slots=True)
class Memory:
    """The evidence about a memory or a folder.

    Attributes:
        address: Where it is.
        versions: Its readable versions.
        threads: By the name of each thread that wrote one, the verdicts on the threads with it.
        labels: What each label of its folder is. Needed only if one is the customer's id.
        is_in_used_folder: Whether a run with the customer's id, in whatever tenant, has written in
            the folder that ends with that id.
    """

    address: Address
    versions: Sequence[MemoryVersion] = ()
    threads: Mapping[str, Sequence[Verdict]] = field(default_factory=dict)
    labels: Mapping[str, Label] = field(default_factory=dict)
    is_in_used_folder: bool = False


def decide(customer: Identity, evidence: ThreadHistory | Memory) -> Verdict:
    """Return whose a thread, a memory or a folder is."""
    if isinstance(evidence, Memory):
        return _of_memory(customer, evidence) if customer.filter else _of_folder(customer, evidence)
    return _of_thread(customer, evidence) if customer.user_ids else _by_labels(customer, evidence)


# -- Threads ---------------------------------------------------------------------------------------


def _of_thread(customer: Identity, thread: ThreadHistory) -> Verdict:
    """It is the customer's if it has ever had their id, and every tenant that the filter names."""
    users, named = users_in(thread.values), customer.named_tenants
    tenants = _differing(customer, [(name, each) for name in named for each in thread.had(name)])
    others = (*(user for user in users if user.id not in customer.user_ids), *tenants)
    if not users and thread.has_unreadable_run:
        # For example, its attributes overflowed, and its checkpoints are encrypted.
        return Verdict("proposed", "its metadata cannot be read, so its user is unknown", others)
    if not customer.user_ids.issubset(user.id for user in users):
        return Verdict("other", others=others)

    missing = [name for name, tenant in named.items() if tenant not in thread.had(name)]
    if not missing:
        return Verdict("own", others=others)
    instead = [tenant for tenant in tenants if tenant.name in missing]
    if not all(map(thread.may_be_clerks, instead)):
        return Verdict("other", others=others)
    if instead:
        doubt = f"it has the customer's id, and its {instead[0].condition} may be a clerk's"
    else:
        doubt = (
            f"it has the customer's id, but never had {' or '.join(missing)}, so it may be someone"
            " else's"
        )
    return Verdict("proposed", doubt, others, is_tenant_unknown=True)


def _by_labels(customer: Identity, thread: ThreadHistory) -> Verdict:
    """Without a user, the filter's own names stand for one: `account=8` is not `account=7`."""
    conditions = identifying_conditions(customer.filter)
    others = tuple(
        User(name, value)
        for name, own in conditions.items()
        for value in thread.had(name)
        if value != attribute_value(own)
    )
    wanted = Labels.of([conditions], () if conditions else customer.filter.tag)
    if customer.filter and thread.has_labels(wanted) and not thread.has_newer_value(wanted):
        return Verdict("own", others=others)
    return Verdict("other", others=others or tuple(users_in(thread.values)))


def _differing(customer: Identity, tenants: Iterable[Pair]) -> list[User]:
    """Return the tenants for whose names the filter has another value."""
    named = customer.named_tenants
    return [User(name, value) for name, value in sorted(tenants) if named.get(name, value) != value]


# -- Memories --------------------------------------------------------------------------------------


def _of_memory(customer: Identity, memory: Memory) -> Verdict:
    """It is the customer's if it has their id in its name, and not by coincidence.

    Its folder can show that, or else its writers must. A key cannot: see `orders/u217`.
    """
    address = memory.address
    writers = [_of_version(customer, version, memory) for version in memory.versions]
    others = tuple(sorted({other for writer in writers for other in writer.others}))
    is_in_own_tenant = customer.own_tenants.intersection(address.folder) - customer.user_ids
    is_tenant_unknown = not is_in_own_tenant and any(each.is_tenant_unknown for each in writers)
    if others:
        owner: Owner = "other" if _is_someone_elses(customer, address, writers) else "proposed"
        return Verdict(owner, others=others, is_tenant_unknown=is_tenant_unknown)
    if is_tenant_unknown:
        return Verdict("proposed", "its writer may be in another tenant", is_tenant_unknown=True)
    if not has_customers_id(customer.filter, address):
        return Verdict("proposed")
    if _is_in_own_folder(customer, memory) or {writer.owner for writer in writers} == {"own"}:
        return Verdict("own")
    has_thread = any(version.threads for version in memory.versions)
    if _has_serial_id(customer) and address.is_in_store and not has_thread:
        return Verdict("proposed", "that number may mean something else")
    return Verdict("proposed")


def speaks_for_itself(customer: Identity, version: MemoryVersion) -> bool:
    """Return whether what a version records settles who wrote it. Otherwise its thread may."""
    if not (customer.user_ids and version.users):
        return bool(version.users) and not customer.filter
    if customer.user_ids.isdisjoint(version.users):
        return True
    proven = _proven_tenants(version)
    return proven.issuperset(customer.named_tenants.items()) or bool(_differing(customer, proven))


def _of_version(customer: Identity, version: MemoryVersion, memory: Memory) -> Verdict:
    """Decide whose run wrote a version. What it records comes first, as that outlasts a thread."""
    has_id = not customer.user_ids.isdisjoint(version.users)
    if customer.user_ids and version.users and not has_id:
        return Verdict("other", others=_as_users(customer, version.users))
    if has_id and (proven := _differing(customer, _proven_tenants(version))):
        return Verdict("other", others=tuple(proven))

    others = _differing(customer, customer.tenants_of(version)) if has_id else []
    for thread in _threads_of(customer, version, memory):
        users = [other for other in thread.others if other.name not in customer.named_tenants]
        tenants = [other for other in thread.others if other.name in customer.named_tenants]
        of_thread = tenants if has_id else users or tenants
        if of_thread and thread.owner == "other":
            return Verdict("other", others=tuple(of_thread))
        others += of_thread
    if others:
        return Verdict("proposed", others=tuple(others))

    needs_no_tenant = customer.spans_tenants or not (customer.named_tenants or customer.tenants)
    if customer.has_own_tenant(version) or (has_id and needs_no_tenant):
        return Verdict("own")
    if has_id and customer.lacks_tenant and customer.tenants_of(version):
        return Verdict("proposed", is_tenant_unknown=True)
    if not customer.own_threads.keys().isdisjoint(version.threads):
        return Verdict("own")
    # Once the thread of team b's user 7 has expired, its note looks like one of team a's user 7.
    is_unplaced = has_id and customer.erased_threads.isdisjoint(version.threads)
    return Verdict("proposed", is_tenant_unknown=is_unplaced and bool(customer.own_tenants))


def _is_someone_elses(customer: Identity, memory: Address, writers: Sequence[Verdict]) -> bool:
    """Return whether other customers wrote a memory, and its name does not speak against that.

    If user 2 wrote `memories/1/2/home`, the 1 is something else, such as their organization.
    Only a serial id has such twins: `patients/p5/dr-lee/visit` is about p5, whoever wrote it.
    But any id may be another tenant's, as in `globex/ada/home` if ada of globex wrote it.
    """
    if not has_customers_id(customer.filter, memory):
        return all(writer.owner == "other" for writer in writers)
    return any(
        memories.is_named_after(memory, other.id)
        for writer in writers
        for other in writer.others
        if writer.owner == "other"
        and (_has_serial_id(customer) or other.name in customer.named_tenants)
    )


def _is_in_own_folder(customer: Identity, memory: Memory) -> bool:
    """Return whether a folder names the customer, and neither another tenant nor another user."""
    labels, own_ids = memory.address.folder, customer_ids(customer.filter)
    has_tenants = set(map(attribute_value, labels)).issuperset(customer.named_tenants.values())
    if not (names_customer(customer.filter, labels) and has_tenants):
        return False
    end = len(customer.up_to_id(labels))
    others = set(labels) - own_ids - customer.own_tenants
    # `2/orders/7` may be an order of user 2, and `7/2` user 2 of organization 7, even if the
    # customer's own organization is 2.
    names_other_user = any(memory.labels[label].is_user for label in (*others, *labels[end:]))
    if names_other_user or any(memory.labels[label].is_tenant for label in others):
        return False
    if not ids.is_serial(labels[end - 1]) or not memory.address.is_in_store:
        return True
    is_directly_in_tenant = end > 1 and others.isdisjoint(labels[:end])
    return is_directly_in_tenant or memory.is_in_used_folder


def _of_folder(nobody: Identity, folder: Memory) -> Verdict:
    """Without a filter, say who wrote in a folder if they are several customers."""
    # One run can name a customer by several ids, such as user_id=42 and langfuse_user_id=ada.
    # So the writers are one customer if some id is common to all of them.
    writers = [set(version.users) for version in folder.versions]
    for version in folder.versions:
        threads = _threads_of(nobody, version, folder)
        writers += [{user.id for user in thread.others} for thread in threads]
    writers = list(filter(None, writers))
    common_ids = set.intersection(*writers) if writers else set()
    tenants = list(filter(None, map(nobody.tenants_of, folder.versions)))
    if not common_ids:
        return Verdict("proposed", others=_as_users(nobody, set().union(*writers)))
    if are_several(tenants) and not any(map(ids.is_unique, common_ids)):
        return Verdict("proposed", others=tuple(map(User._make, sorted(set().union(*tenants)))))
    return Verdict("proposed")


def _threads_of(customer: Identity, version: MemoryVersion, memory: Memory) -> list[Verdict]:
    if speaks_for_itself(customer, version):
        return []
    return [verdict for name in version.threads for verdict in memory.threads.get(name, ())]


def _proven_tenants(version: MemoryVersion) -> set[Pair]:
    """Return a version's tenants. The name of one that may be a clerk's then matches no filter."""
    return {(name, value) for name, _, value in (text.partition("=") for text in version.tenants)}


def _as_users(customer: Identity, user_ids: Iterable[str]) -> tuple[User, ...]:
    """A version records only ids, and any name for users finds an id under all of them."""
    name = min(user_conditions(customer.filter), default=user_metadata()[0])
    return tuple(User(name, user_id) for user_id in sorted(user_ids))


def _has_serial_id(customer: Identity) -> bool:
    return any(map(ids.is_serial, customer_ids(customer.filter)))
