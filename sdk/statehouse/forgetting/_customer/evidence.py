"""Reads what `ownership.decide` needs to know about a memory or a folder."""

from collections.abc import Sequence

from statehouse import AsyncStatehouse
from statehouse.conversations import ids
from statehouse.conversations._decoding.tagging import Labels, grouped
from statehouse.conversations.users import TENANT_NAMES
from statehouse.errors import PermissionDeniedError
from statehouse.forgetting._customer import memories
from statehouse.forgetting._customer.identity import Identity
from statehouse.forgetting._customer.items import Address
from statehouse.forgetting._customer.ownership import Label, Memory, Verdict, speaks_for_itself
from statehouse.forgetting._customer.request import names_customer
from statehouse.forgetting._customer.threads import ThreadSelector, is_user
from statehouse.memories import store_layout
from statehouse.models.memories import MemoryVersion


class EvidenceReader:
    """It remembers what it has read, so use a new one to see changes.

    Attributes:
        was_denied: Whether it had to leave out a thread that the caller may not read.
    """

    def __init__(
        self, client: AsyncStatehouse, customer: Identity, threads: ThreadSelector
    ) -> None:
        self._client = client
        self._customer = customer
        self._selector = threads
        self.was_denied = False

        self._threads: dict[str, list[Verdict]] = {}
        self._folders: dict[Address, dict[Address, list[MemoryVersion]]] = {}
        self._used_folders: dict[store_layout.Namespace, bool] = {}
        self._labels: dict[str, Label] = {}

    async def about(
        self, address: Address, versions: Sequence[MemoryVersion] | None = None
    ) -> Memory:
        """Return the evidence about some versions at an address, by default all readable ones."""
        if versions is None:
            versions = await self._versions_of(address)
        for version in versions:
            if not speaks_for_itself(self._customer, version):
                for name in version.threads:
                    await self._read_threads(name)
        is_in_used_folder = False
        if names_customer(self._customer.filter, address.folder):
            for label in address.folder:
                await self._examine_label(label)
            if address.is_in_store:
                is_in_used_folder = await self._is_used(self._customer.up_to_id(address.folder))
        return Memory(address, versions, self._threads, self._labels, is_in_used_folder)

    async def _versions_of(self, address: Address) -> list[MemoryVersion]:
        """One call reads the versions of all memories in a folder of the customer's."""
        if address.key and names_customer(self._customer.filter, address.folder):
            folder = memories.namespace_address(address.folder)
            return (await self.memories_at(folder)).get(address, [])
        return await memories.readable_versions(self._client, address)

    async def memories_at(self, folder: Address) -> dict[Address, list[MemoryVersion]]:
        """Return the memories at an address that have readable versions, and those versions."""
        if folder not in self._folders:
            self._folders[folder] = await memories.memories_at(self._client, folder)
        return self._folders[folder]

    async def _read_threads(self, name: str) -> None:
        if name in self._threads:
            return
        verdicts = self._threads[name] = []
        for agent_id in await memories.agents_of_threads(self._client, [name]):
            try:
                verdicts.append(await self._selector.verdict_on(agent_id))
            except PermissionDeniedError:
                self.was_denied = True

    async def _examine_label(self, label: str) -> None:
        if label not in self._labels:
            where = grouped(Labels.of([dict.fromkeys(TENANT_NAMES, label)]).indexed_pairs())
            found = where and await self._client.tooling.attribute_history(where, limit=1)
            self._labels[label] = Label(await is_user(self._client, label), is_tenant=bool(found))

    async def _is_used(self, labels: store_layout.Namespace) -> bool:
        """Only a serial id needs this evidence."""
        if not (ids.is_serial(labels[-1]) and store_layout.has_own_prefix(labels)):
            return False
        if labels not in self._used_folders:
            found = await self.memories_at(memories.namespace_address(labels))
            versions = (version for each in found.values() for version in each)
            self._used_folders[labels] = any(map(self._customer.has_id_of_writer, versions))
        return self._used_folders[labels]
