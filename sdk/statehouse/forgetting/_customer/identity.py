"""Says who a filter means: their id, their tenant, and the other tenants that use the id.

`identify` reads the threads and the memories that have the id. `Identity` only draws conclusions.

Any metadata that a filter names beside the user is their tenant. Of what it does not name, only
`TENANT_NAMES` are known to be one, and memories record no others.
"""

from collections.abc import Collection, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

from statehouse import AsyncStatehouse
from statehouse.config import user_metadata
from statehouse.conversations._decoding.tagging import (
    OVERFLOW,
    Labels,
    Pair,
    attribute_value,
    grouped,
)
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.conversations.users import TENANT_NAMES, UNPROVEN, WORKSPACE, is_directory
from statehouse.errors import InvalidRequestError, PermissionDeniedError
from statehouse.forgetting._customer import memories
from statehouse.forgetting._customer.attempts import (
    LACKS_TENANT,
    WROTE_IN_TENANT,
    Erasure,
    earlier_erasures,
)
from statehouse.forgetting._customer.items import first_names, listed_agents
from statehouse.forgetting._customer.request import (
    Request,
    customer_ids,
    has_unique_id,
    identifying_conditions,
    other_conditions,
    user_conditions,
)
from statehouse.forgetting._customer.thread_history import (
    PastValues,
    ThreadHistory,
    merge_values,
    user_names,
)
from statehouse.memories.store_layout import WRITER_NAME_CHARS_MAX, Namespace
from statehouse.models.memories import MemoryVersion

_TENANTS_SHOWN: Final = 20


async def identify(
    client: AsyncStatehouse, request: Request, just_erased: Collection[Erasure] = ()
) -> "Identity":
    """Read who has the id that a request names, in whatever tenant."""
    conditions = identifying_conditions(request.filter)
    ids = [attribute_value(value) for value in conditions.values()]
    where = grouped(Labels.of([conditions]).indexed_pairs())
    if user_conditions(request.filter):
        where = dict.fromkeys(user_metadata(), ids)
    found = []
    if where:
        found = await client.tooling.attribute_history(where, users=ids, names=TENANT_NAMES)

    agents: dict[str, PastValues] = {}
    directories: set[Pair] = set()
    for agent in found:
        values = merge_values([agent.values, agent.last])
        if OVERFLOW in agent.last or any(is_directory(*pair) for pair in _tenants_in(values)):
            history = await ThreadHistory.read(client, agent.agent_id, TENANT_NAMES)
            values = merge_values([values, history.values])
            directories |= history.directories
        agents[agent.agent_id] = values

    written = await memories.written_for_users(client, request.customer_ids)
    erasures = list(just_erased)
    if written:
        with suppress(PermissionDeniedError):  # The plan reports that.
            erasures += await earlier_erasures(client, request)
    return Identity(request.filter, agents, written, erasures, directories, request.erase)


@dataclass(frozen=True)
class Identity:
    """The customer that a filter means. Ids and tenants are in the form that attributes have.

    Attributes:
        filter: The filter. It is enough to decide about threads.
        agents: The threads and other agents that have had the id, in whatever tenant.
        written: The readable versions of memories whose runs had the id, in whatever tenant.
        erasures: What the request has erased so far.
        directories: The values of `workspace` that those threads show to be working directories.
        accepted: The names of the proposals that the operator has accepted.
    """

    filter: ThreadFilter
    agents: Mapping[str, PastValues] = field(default_factory=dict)
    written: Sequence[MemoryVersion] = ()
    erasures: Sequence[Erasure] = ()
    directories: Collection[Pair] = ()
    accepted: Collection[str] = ()

    # -- What the filter says ----------------------------------------------------------------------

    @cached_property
    def user_ids(self) -> set[str]:
        """The ids of the filter's user. Empty for a filter such as `account=7`."""
        return set(map(attribute_value, user_conditions(self.filter).values()))

    @cached_property
    def named_tenants(self) -> dict[str, str]:
        """The metadata that the filter names beside the user."""
        pairs = Labels.of([other_conditions(self.filter)]).pairs()
        return {name: attribute_value(value) for name, value in pairs}

    @cached_property
    def spans_tenants(self) -> bool:
        """Whether all data with the id is meant, in whatever tenant."""
        return has_unique_id(self.filter) and not self.named_tenants

    def up_to_id(self, labels: Namespace) -> Namespace:
        """Return the labels of a folder that has the customer's id, up to the last that is it."""
        own_ids = customer_ids(self.filter)
        return labels[: 1 + max(index for index, label in enumerate(labels) if label in own_ids)]

    # -- Which tenants have the id -----------------------------------------------------------------

    def tenants_of(self, version: MemoryVersion) -> set[Pair]:
        """Return the tenants that a version of a memory records, even if they are a clerk's."""
        # An erased thread no longer shows where its path came from, but the request was accepted.
        is_of_erased_thread = not self.erased_threads.isdisjoint(version.threads)
        tenants = set()
        for text in version.tenants:
            name, _, value = text.removeprefix(UNPROVEN).partition("=")
            is_of_context = text.startswith(UNPROVEN) or is_of_erased_thread
            if self._is_tenant((name, value), is_of_context=is_of_context):
                tenants.add((name, value))
        return tenants

    def _tenants_of_thread(self, values: PastValues) -> set[Pair]:
        return set(filter(self._is_tenant, _tenants_in(values)))

    def _is_tenant(self, pair: Pair, *, is_of_context: bool = False) -> bool:
        """A working directory is no tenant, unless the filter takes `workspace` for one."""
        is_working_directory = pair in self.directories or (is_of_context and is_directory(*pair))
        return not is_working_directory or WORKSPACE in self.filter.metadata

    @cached_property
    def _with_id(self) -> list[MemoryVersion]:
        """`written` also has the versions of user 7 if the filter is `account=7`."""
        return [each for each in self.written if self.user_ids.intersection(each.users)]

    @cached_property
    def tenants(self) -> list[Pair]:
        """The tenants in which the id is used, whichever the filter names."""
        of_threads = map(self._tenants_of_thread, self.agents.values())
        return sorted(set().union(*of_threads, *map(self.tenants_of, self._with_id)))

    def reject_if_ambiguous(self) -> None:
        """Raise InvalidRequestError if the filter may mean the users of several tenants."""
        metadata = self.filter.metadata
        named = {(name, value) for name, value in metadata.items() if name in TENANT_NAMES}
        # Many organizations have a workspace `main`, so that alone does not tell them apart.
        names_organization = any(not name.startswith(WORKSPACE) for name, _ in named)
        if names_organization or has_unique_id(self.filter):
            return
        candidates, ruled_out = [], set()
        for agent_id, values in self.agents.items():
            if any(own not in values.get(name, [own]) for name, own in self.named_tenants.items()):
                ruled_out.add(agent_id[:WRITER_NAME_CHARS_MAX])
            # Unlike `plan=free`, `customer=7` is a user if the thread's writer has declared so.
            elif not metadata.keys().isdisjoint(user_names(values)):
                candidates.append(self._tenants_of_thread(values))
        for version in self._with_id:
            # A thread's id may have been reused, so a workspace that a version records comes first.
            if named or ruled_out.isdisjoint(version.threads):
                candidates.append(self.tenants_of(version))
        candidates = [tenants - named for tenants in candidates if tenants > named]
        if are_several(candidates):
            conditions = ["=".join(pair) for pair in sorted(set().union(*candidates))]
            raise InvalidRequestError(
                "this id is used in several tenants, whose users may be different people:"
                f" {first_names(conditions, _TENANTS_SHOWN)}. Add one to the filter; if they are"
                " one person, make a request for each; nothing was erased"
            )

    # -- Which of them is the customer's -----------------------------------------------------------

    @cached_property
    def own_threads(self) -> dict[str, PastValues]:
        """The `agents` that have never differed from the filter, by their names in commits."""
        wanted = Labels.of([self.filter.metadata]).indexed_pairs()
        wanted = [(name, value) for name, value in wanted if name not in user_metadata()]
        return {
            agent_id[:WRITER_NAME_CHARS_MAX]: values
            for agent_id, values in self.agents.items()
            if all(values.get(name) == [value] for name, value in wanted)
        }

    @cached_property
    def erased_threads(self) -> set[str]:
        """The threads that the request has erased or accepted, by their names in commits."""
        agent_ids = listed_agents(erasure.item for erasure in self.erasures)
        return {agent_id[:WRITER_NAME_CHARS_MAX] for agent_id in (*agent_ids, *self.accepted)}

    @cached_property
    def lacks_tenant(self) -> bool:
        """Whether only memories give the id a tenant. They may then be another customer's."""
        if self.named_tenants or not any(map(self.tenants_of, self._with_id)):
            return False
        if self.agents:
            return not any(map(self._tenants_of_thread, self.agents.values()))
        return any(LACKS_TENANT in erasure.marks for erasure in self.erasures)

    def has_own_tenant(self, version: MemoryVersion) -> bool:
        """Return whether a version records the customer's id, and the tenant that is theirs.

        If the filter names no tenant, `reject_if_ambiguous` has admitted only one.
        """
        if self.spans_tenants or self.lacks_tenant or self.user_ids.isdisjoint(version.users):
            return False
        tenants = self.tenants_of(version)
        return bool(tenants) and tenants.issuperset(self.named_tenants.items())

    def has_id_of_writer(self, version: MemoryVersion) -> bool:
        """Return whether the run that wrote a version had the customer's id, in whatever tenant."""
        if self.user_ids and version.users:
            return not self.user_ids.isdisjoint(version.users)
        return not self.own_threads.keys().isdisjoint(version.threads)

    @cached_property
    def marks(self) -> frozenset[str]:
        """What a repeat must know: `lacks_tenant`, and whether a memory has their tenant."""
        wrote_in_tenant = any(map(self.has_own_tenant, self.written))
        facts = {LACKS_TENANT: self.lacks_tenant, WROTE_IN_TENANT: wrote_in_tenant}
        return frozenset(name for name, holds in facts.items() if holds)

    @cached_property
    def own_tenants(self) -> set[str]:
        """The ids of the customer's tenants: those that are named, and those that go with them."""
        pairs = set(self.named_tenants.items()).union(
            *map(self._tenants_of_thread, self.own_threads.values()),
            *map(self.tenants_of, filter(self.has_own_tenant, self.written)),
        )
        return {value for _, value in pairs}

    @cached_property
    def may_have_namesake(self) -> bool:
        """Whether another tenant has the id, or could have had it without leaving a record."""
        is_recorded = set(self.named_tenants).issubset(TENANT_NAMES)
        return not is_recorded or any(value not in self.own_tenants for _, value in self.tenants)


def _tenants_in(values: PastValues) -> set[Pair]:
    """Return what a thread has had under the names of tenants."""
    return {(name, value) for name in TENANT_NAMES for value in values.get(name, ()) if value}


def are_several(tenants_of_threads: Sequence[AbstractSet[Pair]]) -> bool:
    """Return whether a name has two values, or the threads have no value in common.

    The second is so for `tenant=acme` in a graph, and `tenant_id=globex` in a chat.
    """
    if not tenants_of_threads:
        return False
    pairs = set().union(*tenants_of_threads)
    common = set.intersection(*({value for _, value in each} for each in tenants_of_threads))
    return len(dict(pairs)) < len(pairs) or not common
