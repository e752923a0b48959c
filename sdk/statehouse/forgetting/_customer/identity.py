"""Says who a filter means, and which memories are theirs on evidence.

An id is not always a person. Two tenants may each have a user 7, and `orders/7` is named after
neither. So how much an id proves depends on its form:

    id                  in several tenants, it is     as a label of a folder, it is
    a UUID              one person                    evidence
    serial, such as 7   several people                no evidence
    any other           several people                evidence

The tenants of an id are those of its threads, and those that its runs recorded with their memories.
"""

from collections.abc import Collection, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import replace
from typing import Final
from urllib.parse import unquote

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
from statehouse.conversations.users import TENANT_NAMES, User
from statehouse.errors import InvalidRequestError, PermissionDeniedError
from statehouse.forgetting._customer import memories
from statehouse.forgetting._customer.attempts import Erasure, earlier_erasures
from statehouse.forgetting._customer.items import Address, first_names
from statehouse.forgetting._customer.request import (
    Request,
    has_uuid,
    identifying_conditions,
    is_serial,
    other_conditions,
    tenant_conditions,
    user_conditions,
)
from statehouse.forgetting._customer.thread_history import (
    PastValues,
    ThreadHistory,
    merge_values,
    user_names,
)
from statehouse.forgetting._customer.threads import is_user
from statehouse.integrations.google_adk.layout import adk_user_of
from statehouse.memories import store_layout
from statehouse.memories.store_layout import Namespace
from statehouse.models.attributes import AttributeHistory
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
    agents = {}
    if where:
        for agent in await client.tooling.attribute_history(where, users=ids, names=TENANT_NAMES):
            agents[agent.agent_id] = await _past_values(client, agent)
    written = await memories.written_for_users(client, request.customer_ids)
    lacks_tenant = False
    if any(version.tenants for version in written) and not other_conditions(request.filter):
        if agents:
            lacks_tenant = not any(map(_tenants_in, agents.values()))
        else:
            lacks_tenant = await _lacked_tenant(client, request, just_erased)
    return Identity(client, request, agents, written, lacks_tenant=lacks_tenant)


async def _lacked_tenant(
    client: AsyncStatehouse, request: Request, just_erased: Collection[Erasure]
) -> bool:
    """Return whether the threads that a request has erased had no tenant."""
    erasures = list(just_erased)
    with suppress(PermissionDeniedError):  # The plan reports that.
        erasures += await earlier_erasures(client, request)
    return any(erasure.lacks_tenant for erasure in erasures)


async def _past_values(client: AsyncStatehouse, agent: AttributeHistory) -> PastValues:
    sources: list[PastValues] = [agent.values, agent.last]
    if OVERFLOW in agent.last:
        sources.append((await ThreadHistory.read(client, agent.agent_id, TENANT_NAMES)).values)
    return merge_values(sources)


async def request_for_owner(client: AsyncStatehouse, folder: Request) -> Request | None:
    """Extend a request for one folder to the user whose folder it is, and to the tenant in it."""
    labels = store_layout.parse_namespace(folder.memories[0])
    for index, label in reversed(list(enumerate(labels))):
        if not await is_user(client, label):
            continue
        user = f"{user_metadata()[0]}={label}"
        request = replace(folder, filter=ThreadFilter(where=(user,)), proposes_threads=True)
        identity = await identify(client, request)
        other_labels = labels[:index] + labels[index + 1 :]
        if tenant := {name: value for name, value in identity.tenants if value in other_labels}:
            where = (*map("=".join, tenant.items()), user)
            request = replace(request, filter=ThreadFilter(where=where))
            identity = await identify(client, request)
        for item in await memories.resolve_name(client, folder.memories[0]):
            if await identity.owns(item.address):
                return request
    return None


class Identity:
    """The customer of a request. It remembers what it reads, so use a new one to see changes.

    Attributes:
        tenants: Those in which the id is used, whichever the request names.
        written: The readable versions of memories whose runs had the id, in whatever tenant.
        lacks_tenant: Whether some of those have a tenant, but neither the request nor any of the
            customer's threads does. They may then be another customer's.
    """

    def __init__(
        self,
        client: AsyncStatehouse,
        request: Request,
        agents: Mapping[str, PastValues],
        written: Sequence[MemoryVersion],
        *,
        lacks_tenant: bool,
    ) -> None:
        self._client = client
        self._request = request
        self._agents = agents
        self._beside_user = other_conditions(request.filter)
        """Any of this metadata may be the customer's tenant."""
        self._user_ids = set(map(attribute_value, user_conditions(request.filter).values()))
        self._has_uuid = has_uuid(request.filter)

        self.written = written
        self.lacks_tenant = lacks_tenant
        self._tenants_of_writers = set(filter(None, map(self._recorded_tenants, written)))
        of_threads = map(_tenants_in, agents.values())
        self.tenants = sorted(set().union(*of_threads, *self._tenants_of_writers))
        wanted = Labels.of([request.filter.metadata]).indexed_pairs()
        wanted = [(name, value) for name, value in wanted if name not in user_metadata()]
        own = {
            agent_id: values
            for agent_id, values in agents.items()
            if all(values.get(name) == [value] for name, value in wanted)
        }
        self._own_threads = {name[: store_layout.WRITER_NAME_CHARS_MAX] for name in own}
        self._own_tenants = set(tenant_conditions(request.filter).values())
        self._own_tenants |= {value for values in own.values() for _, value in _tenants_in(values)}
        for tenants in filter(self._are_own, self._tenants_of_writers):
            self._own_tenants |= {value for _, value in tenants}
        self._own_labels = {*request.customer_ids, *self._beside_user.values(), *self._own_tenants}

        self._is_user: dict[str, bool] = {}
        self._is_tenant: dict[str, bool] = {}
        self._is_own_folder: dict[Namespace, bool] = {}
        self._versions: dict[Address, dict[str, list[MemoryVersion]]] = {}

    # -- Who is meant ------------------------------------------------------------------------------

    def reject_if_ambiguous(self) -> None:
        """Raise InvalidRequestError if the request may mean the users of several tenants."""
        metadata = self._request.filter.metadata
        named = {(name, value) for name, value in metadata.items() if name in TENANT_NAMES}
        # Many organizations have a workspace `main`, so that alone does not tell them apart.
        names_organization = any(not name.startswith("workspace") for name, _ in named)
        if names_organization or self._has_uuid:
            return
        candidates = [set(each - named) for each in self._tenants_of_writers if each > named]
        for values in self._agents.values():
            # Unlike `plan=free`, `customer=7` is a user if the thread's writer has declared so.
            names_user = not metadata.keys().isdisjoint(user_names(values))
            tenants = _tenants_in(values)
            if names_user and tenants > named:
                candidates.append(tenants - named)
        if are_several(candidates):
            conditions = ["=".join(pair) for pair in sorted(set().union(*candidates))]
            raise InvalidRequestError(
                "this id is used in several tenants, whose users may be different people:"
                f" {first_names(conditions, _TENANTS_SHOWN)}. Add one to the filter; if they are"
                " one person, make a request for each; nothing was erased"
            )

    @property
    def has_namesake(self) -> bool:
        """Whether a thread or a run has had the customer's id in a tenant that is not theirs."""
        return any(value not in self._own_tenants for _, value in self.tenants)

    @property
    def wrote_in_tenant(self) -> bool:
        """Whether a readable memory shows that the customer's id exists in their tenant."""
        return any(map(self.has_own_tenant, self.written))

    def has_own_tenant(self, version: MemoryVersion) -> bool:
        """Return whether a version records the customer's id, and the tenant that is theirs."""
        return self._are_own(self._recorded_tenants(version))

    def other_tenants(self, version: MemoryVersion) -> list[User]:
        """Return the tenants that a version records with the id, instead of the request's."""
        return [
            User(name, value)
            for name, value in sorted(self._recorded_tenants(version))
            if name in self._beside_user and value != attribute_value(self._beside_user[name])
        ]

    def _recorded_tenants(self, version: MemoryVersion) -> frozenset[Pair]:
        """Return the tenants in which the customer's id wrote a version. A UUID needs none."""
        if self._has_uuid or self._user_ids.isdisjoint(version.users):
            return frozenset()
        return memories.tenants_of(version)

    def _are_own(self, tenants: frozenset[Pair]) -> bool:
        """If the request names no tenant, `reject_if_ambiguous` has admitted only one."""
        named = {(name, attribute_value(value)) for name, value in self._beside_user.items()}
        return bool(tenants) and tenants >= named and not self.lacks_tenant

    # -- What is theirs ----------------------------------------------------------------------------

    async def owns(self, memory: Address) -> bool:
        """Return whether a memory or folder has the customer's id, and not by coincidence.

        Its folder can show that, or else its writers must. A key cannot: see `orders/u217`.
        """
        if not self._request.is_named_after_customer(memory):
            return False
        labels = _folder_of(memory)
        if labels not in self._is_own_folder:
            self._is_own_folder[labels] = await self._owns_folder(labels, memory)
        if self._is_own_folder[labels]:
            return True
        versions = await self._versions_of(memory)
        return bool(versions) and all(map(self._wrote, versions))

    async def has_only_their_number(self, memory: Address) -> bool:
        """Return whether nothing but a serial id in its name ties a memory to the customer."""
        request = self._request
        if not (request.has_serial_id and request.is_named_after_customer(memory)):
            return False
        if not memory.is_in_store or await self.owns(memory):
            return False
        return not any(version.threads for version in await self._versions_of(memory))

    async def may_be_other_tenants(self, memory: Address, erased: Collection[str]) -> bool:
        """Return whether a run with the customer's id wrote there, perhaps in another tenant.

        A version of 0.16.0 records only its user. So once the thread of globex's user 7 has
        expired, what it wrote in `notes/7` looks like a note of acme's user 7.

        Args:
            memory: A memory or a folder.
            erased: The threads that this request has erased, which were the customer's.
        """
        if self._has_uuid or not memory.is_in_store:
            return False
        if self.lacks_tenant:
            return any(map(self._recorded_tenants, await self._versions_of(memory)))
        if not self._own_tenants:
            return False
        if self._own_tenants.intersection(_folder_of(memory)) - self._request.customer_ids:
            return False
        known = {name[: store_layout.WRITER_NAME_CHARS_MAX] for name in (*self._agents, *erased)}
        return any(
            not self.has_own_tenant(version)
            for version in await self._versions_of(memory)
            if self._user_ids.intersection(version.users) and known.isdisjoint(version.threads)
        )

    async def _owns_folder(self, labels: Namespace, memory: Address) -> bool:
        """Return whether labels name the customer, and neither another tenant nor another user."""
        request = self._request
        if not (request.names_customer(labels) and set(self._beside_user.values()) <= set(labels)):
            return False
        end = 1 + max(index for index, label in enumerate(labels) if label in request.customer_ids)
        others = [label for label in labels if label not in self._own_labels]
        if any([await self._is_known_tenant(label) for label in others]):
            return False
        # `2/orders/7` may be an order of user 2, and `7/2` user 2 of organization 7, even if the
        # customer's own organization is 2.
        if any([await self._is_known_user(label) for label in (*others, *labels[end:])]):
            return False

        is_in_own_tenant = end > 1 and self._own_labels.issuperset(labels[:end])
        if not is_serial(labels[end - 1]) or is_in_own_tenant or not memory.is_in_store:
            return True
        if not store_layout.has_own_prefix(labels[:end]):
            return False
        by_key = await self._versions_at(memories.namespace_address(labels[:end]))
        # If a user with this id wrote there, in whatever tenant, the number is that of a user.
        return any(
            self._user_ids.intersection(version.users) or self._wrote(version)
            for versions in by_key.values()
            for version in versions
        )

    def _wrote(self, version: MemoryVersion) -> bool:
        """Return whether one of the customer's runs wrote a version."""
        has_their_id = not self._user_ids.isdisjoint(version.users)
        if self._user_ids and version.users and not has_their_id:
            return False
        if self.has_own_tenant(version):
            return True
        # Otherwise only its thread can show the tenant.
        may_have_namesake = bool(self._beside_user or self.tenants)
        if has_their_id and (self._has_uuid or not may_have_namesake):
            return True
        return not self._own_threads.isdisjoint(version.threads)

    async def _versions_of(self, memory: Address) -> list[MemoryVersion]:
        """Return the readable versions of a memory or folder. One call reads all of a folder's."""
        labels = _folder_of(memory)
        if memory.key and self._request.names_customer(labels):
            folder = memories.namespace_address(labels)
            return (await self._versions_at(folder)).get(memory.key, [])
        return await memories.readable_versions(self._client, memory)

    async def _versions_at(self, folder: Address) -> dict[str, list[MemoryVersion]]:
        if folder not in self._versions:
            by_key = self._versions[folder] = {}
            for version in await memories.readable_versions(self._client, folder):
                by_key.setdefault(version.key, []).append(version)
        return self._versions[folder]

    async def _is_known_user(self, label: str) -> bool:
        if label not in self._is_user:
            self._is_user[label] = await is_user(self._client, label)
        return self._is_user[label]

    async def _is_known_tenant(self, label: str) -> bool:
        if label not in self._is_tenant:
            where = grouped(Labels.of([dict.fromkeys(TENANT_NAMES, label)]).indexed_pairs())
            found = where and await self._client.tooling.attribute_history(where, limit=1)
            self._is_tenant[label] = bool(found)
        return self._is_tenant[label]


def _tenants_in(values: PastValues) -> set[Pair]:
    """Return the tenants that a thread has had."""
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


def _folder_of(memory: Address) -> Namespace:
    """Return the labels of a memory's folder, or of ADK's agent for a user. Otherwise none."""
    if memory.is_in_store:
        return store_layout.item_names(memory.agent_id, memory.key or f"{memory.prefix}:", {})[0]
    if memory.is_whole_agent and adk_user_of(memory.agent_id):
        return tuple(map(unquote, memory.agent_id.split("/")))
    return ()
