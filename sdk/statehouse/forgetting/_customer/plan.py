"""Reads the cluster, and gives each item of a request its state. It writes nothing.

The states are explained in `procedure.py`. A plan starts from the threads that the filter selects,
the memories that the operator names, and what earlier attempts have erased. It then repeats two
steps until neither has anything left to do:

1. Follow writes: propose what the new threads wrote, and the threads that wrote the new memories.
2. Apply the operator's decisions to the new proposals. An accepted one is selected, and so has
   writes to follow.

Whatever else the search for the request's texts has found is then proposed, and the two steps are
repeated.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final

from statehouse import AsyncStatehouse
from statehouse.conversations._settings.imports import is_copy_incomplete
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.errors import InvalidRequestError, NotFoundError, PermissionDeniedError
from statehouse.forgetting import _own_keys
from statehouse.forgetting._customer import memories
from statehouse.forgetting._customer.attempts import WROTE_IN_TENANT, Erasure, earlier_erasures
from statehouse.forgetting._customer.check import Occurrence, finding_of
from statehouse.forgetting._customer.evidence import EvidenceReader
from statehouse.forgetting._customer.identity import Identity
from statehouse.forgetting._customer.items import (
    OWN_KEYS_GROUP,
    Address,
    Coverage,
    Item,
    ItemKind,
    listed_agents,
    only_thread_in,
    own_keys_in,
    requests_of,
)
from statehouse.forgetting._customer.notes import NoteCounts
from statehouse.forgetting._customer.ownership import Verdict, decide
from statehouse.forgetting._customer.report import UNREADABLE, ProgressCallback, Report
from statehouse.forgetting._customer.request import Request, names_customer, user_conditions
from statehouse.forgetting._customer.threads import ThreadSelector, describe_users
from statehouse.integrations._base.deletion import PENDING
from statehouse.integrations._base.memory_files import MEMORY_FILES
from statehouse.integrations.langgraph._format.layout import THREAD_KEYS
from statehouse.integrations.pydantic_ai import shared_store
from statehouse.memories import store_layout
from statehouse.models.memories import MemoryVersion
from statehouse.models.retention import ErasureStatus

_RELATION_DESCRIPTIONS: Final = {
    "ancestor": "an ancestor of",
    "fork": "a fork of",
    "merge": "merged with",
}


@dataclass(frozen=True, slots=True)
class _Lead:
    """An item whose writes are yet to be followed.

    Attributes:
        item: The item.
        erased_at: The commit that erased it, if any. Later writes may be someone else's.
    """

    item: Item
    erased_at: int | None = None


class Planner:
    """Reads the state of a request once. Use a new one for each reading."""

    def __init__(
        self,
        client: AsyncStatehouse,
        request: Request,
        identity: Identity,
        progress: ProgressCallback,
        *,
        histories_max: int | None = None,
    ) -> None:
        self._client = client
        self._request = request
        self._identity = identity
        self._progress = progress
        self._threads = ThreadSelector(client, request.filter, histories_max=histories_max)
        self._evidence = EvidenceReader(client, identity, self._threads)
        self._just_erased: tuple[Erasure, ...] = ()

        # The result so far.
        self._items: dict[Address, Item] = {}
        self._unknown: list[str] = []
        self._shared_stores: list[str] = []
        self._taken_for_others: set[Address] = set()
        self._has_proposed_thread = False

        # The work that is left. An entry leaves its list when it is handled.
        self._new_proposals: list[Item] = []
        self._leads: list[_Lead] = []

    async def read(
        self,
        now: datetime,
        *,
        occurrences: Iterable[Occurrence] = (),
        just_erased: Iterable[Erasure] = (),
    ) -> Report:
        """Find all items of the request.

        Args:
            now: Ages in the filter count back from this time.
            occurrences: Where a search has found the request's texts.
            just_erased: The erasures of this attempt, in case they cannot be read from the cluster.
        """
        self._progress("Finding threads")
        if await is_copy_incomplete(self._client):
            self._note_unknown(
                "this copy is incomplete, so the import may still add data of this customer; repeat"
                " the request once statehouse-import has finished"
            )
        self._shared_stores = await shared_store.shared_stores(self._client)
        self._just_erased = tuple(just_erased)
        await self._add_selection(now)
        erasures = await self._find_erasures()
        for number, erasure in enumerate(erasures, start=1):
            self._progress(f"Reading back erasure {number:,}")
            await self._add_erased(erasure)

        await self._follow_and_decide()
        # These come last, because every other kind of proposal says more about whose an item is.
        await self._propose_findings(occurrences)
        await self._follow_and_decide()

        items = await self._with_verdicts(self._reported_items())
        if self._evidence.was_denied:
            self._note_unknown(UNREADABLE)
        if self._request.filter:
            for agent_id in self._shared_stores:
                self._note_unknown(shared_store.shared_store_problem(agent_id))
        report = Report(
            self._request,
            items=items,
            unknown=tuple(self._unknown),
            written_by_others=self._names_taken_for_others(),
            threads_left=len(self._threads.left - listed_agents(self._items.values())),
            target=self._client.tooling.target,
        )
        # The customer's threads may all be proposals, and the operator may keep them all.
        if self._request.filter and not (report.has_thread or self._has_proposed_thread):
            return replace(report, may_be_mistyped=await self._may_be_mistyped(now, erasures))
        return report

    async def _follow_and_decide(self) -> None:
        while self._leads or self._new_proposals:
            await self._follow_writes()
            await self._apply_decisions()

    # -- What the request selects ------------------------------------------------------------------

    async def _add_selection(self, now: datetime) -> None:
        """Add the threads that the filter matches and the memories that the request names."""
        found = []
        for item in await self._threads.select(now):
            if await self._threads.is_tenant_unknown(item.address.agent_id):
                self._has_proposed_thread = True
            elif item.kind == "agent" and await self._has_only_memory_files(item):
                item = replace(item, state="selected", why="")
            found.append(item)
        for name in self._request.memories:
            found += await self._named_memories(name)
        selected = []
        for item in found:
            if item.state == "selected":
                selected.append(item)
            else:
                self._new_proposals.append(item)

        self._progress("Finding memories")
        await self._propose_customers_memories(found)
        for number, item in enumerate(selected, start=1):
            self._progress(f"Examining {number:,} of {len(selected):,}")
            await self._add_selected(item)

    async def _decide(
        self, memory: Address, versions: Sequence[MemoryVersion] | None = None
    ) -> Verdict:
        return decide(self._identity, await self._evidence.about(memory, versions))

    def _may_be_namesakes(self, verdict: Verdict) -> bool:
        """Return whether the customer's id may have written a memory in another tenant."""
        has_other_tenant = any(each.name in self._identity.named_tenants for each in verdict.others)
        return has_other_tenant or (verdict.is_tenant_unknown and self._identity.may_have_namesake)

    async def _has_only_memory_files(self, item: Item) -> bool:
        """Return whether an agent has the files of Anthropic's memory tool, and no other keys."""
        dry_run = await self._dry_run(item, forks=False)
        if not any(key.startswith(MEMORY_FILES) for key in dry_run.keys):
            return False
        return not await _own_keys.describe(self._client, dry_run, (MEMORY_FILES, PENDING))

    async def _named_memories(self, name: str) -> list[Item]:
        """Return what a name stands for. If it is missing, the threads are still to be erased."""
        if items := await memories.resolve_name(self._client, name):
            judged = [await self._proposed_if_doubtful(item, name) for item in items]
            return [item for item in judged if item is not None]
        if not self._request.filter:
            raise NotFoundError(
                f"there is no memory or memory namespace {name}, so nothing was erased; check its"
                " name"
            )
        if await memories.may_be_mistyped(self._client, name, self._request.customer_ids):
            self._note_unknown(
                f"there is no memory or memory namespace {name}, nor any beside it; check its name,"
                " or leave it out if no customer has memories there"
            )
        return []

    async def _proposed_if_doubtful(self, named: Item, name: str) -> Item | None:
        """Make a named memory or namespace a proposal if it may be someone else's too.

        It may be if another customer wrote there: `memories/1` has user 1's id, but may be the
        namespace of organization 1. So may a namespace without the customer's id, such as
        `memories`. That cannot be rejected, because LangGraph allows no period in a label, so
        `memories/ada@example_com` may be that of `ada@example.com`. The result is None if it is
        empty, or if its memories are each to be proposed.

        Without a filter, the operator may have typed `memories` for `memories/u1`. But a single
        memory is exactly what they have named, whoever wrote it.
        """
        has_filter = bool(self._request.filter)
        if not (has_filter or named.is_memory_namespace):
            return named
        verdict = await self._decide(named.address)
        others = verdict.others
        if not named.is_memory_namespace:
            if others:
                why = f"{describe_users(others)} wrote it, so it may be another customer's"
                return replace(named, state="proposed", why=why, other_writers=others)
            if self._may_be_namesakes(verdict):
                return replace(named, state="proposed", why="you named it")
            return named

        labels = store_layout.parse_namespace(name)
        if others:
            doubt = f"{describe_users(others)} wrote in this namespace"
        elif not has_filter or names_customer(self._request.filter, labels):
            return None if self._may_be_namesakes(verdict) else named
        else:
            doubt = "the labels of this namespace do not identify the customer"
        count = _key_count(await self._dry_run(named))
        if not count:
            return None
        whose = "other" if has_filter else "several"
        why = f"{doubt}, so its {count:,} item(s) may be {whose} customers'"
        return replace(named, state="proposed", why=why, other_writers=others)

    async def _may_be_mistyped(self, now: datetime, erasures: list[Erasure]) -> bool:
        """Return whether a filter that matches nothing may have missed the customer's threads.

        Matching nothing is correct only for a user who has no threads at all. These are suspect:

        - `userid=u1`, which names no user.
        - `user_id=u1 plan=fre`, if u1 has threads.
        - `user_id=u7 --memories memories/u1`, if u1 has threads.
        """
        users = user_conditions(self._request.filter)
        if not users:
            return True
        possible_ids = set(users.values())
        if WROTE_IN_TENANT in self._identity.marks.union(*(each.marks for each in erasures)):
            possible_ids.clear()  # Their threads are gone, and those with the id are a namesake's.
        for name in self._request.memories:
            labels = store_layout.parse_namespace(name)
            if self._request.customer_ids.isdisjoint(labels):
                possible_ids.update(labels)

        user_name = min(users)  # Any name for users finds an id under all of them.
        for user_id in sorted(possible_ids):
            selector = ThreadSelector(self._client, ThreadFilter(where=(f"{user_name}={user_id}",)))
            if any(item.state == "selected" for item in await selector.select(now)):
                return True
        return False

    async def _add_selected(self, item: Item) -> None:
        """Add an item that the request names, matches or has accepted, unless it is shared."""
        item = replace(item, address=item.address.widened())
        dry_run = await self._dry_run(item)
        item = replace(
            item,
            forks=tuple(fork.agent for fork in dry_run.forks),
            key_count=_key_count(dry_run),
            notes=NoteCounts.of(dry_run),
        )
        why_shared = await self._why_shared(item, dry_run)
        to_erase, own_keys = await self._without_own_keys(item, dry_run)
        if to_erase.address.is_thread_only and not why_shared:
            why_shared = await self._why_attributes_are_shared(to_erase)
        is_accepted = bool(why_shared) and self._request.erase_shared.get(item.name) == why_shared
        if is_accepted:
            to_erase = replace(to_erase, why=why_shared, is_shared=True)
        if why_shared and item.name in self._request.keep:
            item = replace(item, state="kept", why=why_shared, is_shared=True)
        elif why_shared and not (is_accepted or self._request.include_shared):
            item = replace(item, state="shared", why=why_shared, is_shared=True)
        else:
            if item.key_count or to_erase.notes.note_count:
                item = replace(to_erase, state="selected")
            else:
                item = replace(item, state="erased", why="")
            self._propose_copies(item, dry_run)
            self._new_proposals += own_keys
        self._items[item.address] = item
        # Even a shared thread that stays may have written the customer's data to a memory.
        self._leads.append(_Lead(to_erase))

    async def _without_own_keys(
        self, item: Item, dry_run: ErasureStatus
    ) -> tuple[Item, list[Item]]:
        """Narrow an item to its LangGraph thread if its agents also have the application's keys.

        Returns:
            The item, and the proposals to erase those keys. If the request accepts them all, the
            item stays whole, so that one commit erases both.
        """
        if item.kind not in ("thread", "copy") or not item.address.is_whole_agent:
            return item, []
        if not await self._is_langgraph_thread(item.address.agent_id):
            return item, []
        proposals = []
        for whole in (dry_run, *dry_run.forks):
            if proposal := await self._own_keys_proposal(whole):
                proposals.append(proposal)
        if not proposals:
            return item, []
        request = self._request
        if all(request.decision_name(proposal) in request.erase for proposal in proposals):
            return replace(item, group=OWN_KEYS_GROUP, why=proposals[0].why), []

        # A fork from before the thread began has nothing of it.
        forks = tuple([fork for fork in item.forks if await self._is_langgraph_thread(fork)])
        item = replace(item, address=only_thread_in(item.address.agent_id), forks=forks)
        item = replace(item, notes=await self._notes_of(item))
        return item, [each for each in proposals if each.address.agent_id in item.agent_ids]

    async def _notes_of(self, item: Item) -> NoteCounts:
        try:
            return NoteCounts.of(await self._dry_run(item))
        except NotFoundError:  # The thread has attributes, but never had a key.
            return NoteCounts()

    async def _is_langgraph_thread(self, agent_id: str) -> bool:
        return (await self._threads.history_of(agent_id)).is_langgraph_thread

    async def _own_keys_proposal(self, whole: ErasureStatus) -> Item | None:
        """Return the proposal of the own keys that a dry run of a thread's whole agent covers."""
        names = await _own_keys.describe(self._client, whole)
        if not names:
            return None
        why = f"the agent of thread {whole.agent} also has your application's own keys: {names}"
        return own_keys_in(whole.agent, why=why)

    async def _why_attributes_are_shared(self, thread: Item) -> str:
        """Explain why the application would lose data even if only a thread were erased."""
        for agent_id in thread.agent_ids:
            if await _own_keys.had_attributes_before_thread(self._client, agent_id):
                return f"your application's own attributes of {agent_id} would be erased with it"
        return ""

    async def _why_shared(self, item: Item, dry_run: ErasureStatus) -> str:
        """Explain who else would lose data with an item. Only whole threads and agents can say."""
        if item.kind == "memory" or not item.address.is_whole_agent:
            return ""
        if item.address.agent_id in self._shared_stores:
            return "it has the Pydantic AI conversations of all users, as release 0.4.0 stored them"
        if item.kind == "keys" and await self._has_another_thread(item.address.agent_id):
            return "a new thread has this agent now, and would be erased with these keys"
        # A fork that the erasure skips still loses what it has inherited.
        skipped_forks = [copy.agent for copy in dry_run.remaining if copy.relation == "fork"]
        why = await self._threads.why_shared(item.address.agent_id, [*item.forks, *skipped_forks])
        if not why and dry_run.incomplete:
            return "it has copies that cannot all be examined, which may be someone else's"
        return why

    async def _has_another_thread(self, agent_id: str) -> bool:
        """Return whether an agent has a thread that the request does not select."""
        known = self._items.get(only_thread_in(agent_id))
        if known is not None and known.state == "selected":
            return False
        return (await self._threads.history_of(agent_id)).is_thread

    # -- What the request has erased ---------------------------------------------------------------

    async def _find_erasures(self) -> list[Erasure]:
        """Return the latest erasure of each item that the request has erased."""
        erasures = list(self._just_erased)
        with self._noting_denial():
            recorded = await earlier_erasures(self._client, self._request)
            if self._request.may_store_run_id:
                erasures.clear()  # The recorded ones include those of this attempt.
            erasures = recorded + erasures
        latest = {erasure.item.identity: erasure for erasure in erasures}
        return list(latest.values())

    async def _add_erased(self, erasure: Erasure) -> None:
        """Add an item that the request has erased, in the state that the node now reports."""
        item, address = erasure.item, erasure.item.address
        known = self._items.get(address)
        if known is not None and known.state != "erased":
            return  # It was written again, and the request selects it again.
        try:
            dry_run = await self._dry_run(item, before=erasure.commit_ts, forks=False, remove=False)
        except NotFoundError:  # Retention has since removed even its name.
            dry_run = ErasureStatus(0, (), ())
        if dry_run.key_count:
            why = "it is readable despite its erasure"
            self._items[address] = replace(item, state="failed", why=why)
            return
        self._leads.append(_Lead(item, erased_at=erasure.commit_ts))
        if address.is_thread_only:
            await self._propose_remaining_own_keys(erasure)

        was_written_again = any(copy.relation == "newer" for copy in dry_run.remaining)
        if was_written_again and item.kind not in ("memory", "requests"):
            # If the thread named the customer again, it would have been selected. With no user it
            # may still be theirs, as when a late job writes a draft, so it is proposed.
            if not await self._threads.users_of(address.agent_id):
                why = "it was written again after its erasure"
                self._new_proposals.append(replace(item, why=why))
                return
            # Another user has the id now, and the forks of that thread are theirs too.
            other_copies = tuple(copy for copy in dry_run.remaining if copy.relation != "fork")
            dry_run = replace(dry_run, remaining=other_copies)

        why = "what was written there since is not erased" if was_written_again else ""
        item = replace(item, notes=NoteCounts.of(dry_run), erased_before=erasure.commit_ts)
        self._items[address] = replace(item, state="erased", why=why)
        self._propose_copies(item, dry_run)

    async def _propose_remaining_own_keys(self, erasure: Erasure) -> None:
        """Propose the keys that the erasure of a thread has left in its agent."""
        agent = Item("thread", erasure.item.address.widened())
        with suppress(NotFoundError):
            whole = await self._dry_run(agent, before=erasure.commit_ts, forks=False, remove=False)
            if proposal := await self._own_keys_proposal(whole):
                self._new_proposals.append(proposal)

    # -- Proposals ---------------------------------------------------------------------------------

    def _propose(self, kind: ItemKind, address: Address, *, why: str) -> None:
        self._new_proposals.append(Item(kind, address, why=why, state="proposed"))

    async def _propose_customers_memories(self, named: list[Item]) -> None:
        """Propose the memories that have the customer's id in their name, or from their run."""
        for own in await memories.named_after(self._client, self._request.customer_ids):
            _reject_parent_namespace(own, named)
            if any(item.state == "selected" and item.address == own for item in named):
                continue  # All of it is erased, so there is nothing to propose.
            # To keep a namespace because others wrote there is no decision about the customer's
            # own memories in it, so they must not share its name.
            is_contested = any(item.other_writers and item.address == own for item in named)
            group = "" if is_contested else own.name
            for address, versions in (await self._evidence.memories_at(own)).items():
                await self._propose_by_name(address, versions, group=group)
        for version in self._identity.written:
            address = memories.address_of(version)
            verdict = await self._decide(address, [version])
            if not (verdict.owner == "other" and self._may_be_namesakes(verdict)):
                self._propose("memory", address, why="a run of the customer wrote it")

    async def _propose_by_name(
        self, address: Address, versions: list[MemoryVersion], *, group: str
    ) -> None:
        """Propose a memory whose name has the customer's id, unless that is a coincidence."""
        verdict = await self._decide(address, versions)
        if verdict.owner == "other" and address.name not in self._request.erase:
            # It could also be a note about the customer, filed under its author, so it is reported.
            self._taken_for_others.add(address)
            return
        why = "its name has the customer's id"
        if verdict.others:
            why += f", but {describe_users(verdict.others)} wrote it"
        # One decision must not cover both the customer's memories and those of their namesake.
        if self._may_be_namesakes(verdict):
            group = ""
        item = Item("memory", address, why=why, group=group, state="proposed")
        self._new_proposals.append(replace(item, other_writers=verdict.others))

    def _propose_copies(self, item: Item, dry_run: ErasureStatus) -> None:
        """Propose the ancestors, forks and merge partners that the item's erasure leaves."""
        if item.kind == "requests":
            return  # The search that led to them has also covered those of related threads.
        kind: ItemKind = "memory" if item.kind == "memory" else "copy"
        for copy in dry_run.remaining:
            if relation := _RELATION_DESCRIPTIONS.get(copy.relation):
                why = f"it is {relation} {item.name}, and may have the same values"
                self._propose(kind, item.address.widened().in_agent(copy.agent), why=why)

    async def _follow_writes(self) -> None:
        """Propose what the new threads wrote, and the threads that wrote the new memories."""
        leads, self._leads = self._leads, []
        threads: dict[str, int | None] = {}
        whole_agents: set[str] = set()
        for number, lead in enumerate(leads, start=1):
            self._progress(f"Following writes: {number:,} of {len(leads):,}")
            item = lead.item
            if item.address.is_in_store:
                await self._propose_writers(item, erased_at=lead.erased_at)
            elif item.kind != "memory" and item.address.covers_thread:
                for agent_id in item.agent_ids:
                    threads[agent_id] = lead.erased_at
                if item.address.is_whole_agent:
                    whole_agents.update(item.agent_ids)
                    await self._add_old_copy(item.address)

        writers = await memories.written_to_store_by(self._client, threads)
        for number, (thread, erased_at) in enumerate(threads.items(), start=1):
            self._progress(f"Finding what threads wrote: {number:,} of {len(threads):,}")
            if thread not in whole_agents:
                continue  # Its saver writes no other agent, and the other commits are not its own.
            with self._noting_denial():
                written = await memories.written_in_commits_of(
                    self._client, thread, erased_at=erased_at
                )
                for address in written:
                    writers[address] = thread
        for address, thread in sorted(writers.items()):
            self._propose("memory", address, why=f"thread {thread} wrote it")

    async def _add_old_copy(self, thread: Address) -> None:
        """Add the keys that a Pydantic AI conversation had before it was moved, if it is erased."""
        item = self._items.get(thread)
        if item is None or item.state not in ("selected", "erased"):
            return
        agent_id = shared_store.SHARED_STORE
        keys, prefixes = await shared_store.old_copy(self._client, thread.agent_id)
        addresses = [Address(agent_id, key=key) for key in keys]
        addresses += [Address(agent_id, prefix=prefix) for prefix in prefixes]
        why = f"release 0.4.0 stored {item.name} there"
        for address in addresses:
            if address not in self._items:
                with suppress(NotFoundError):  # Retention has since removed even its name.
                    await self._add_selected(Item("copy", address, why=why))

    async def _propose_writers(self, memory: Item, *, erased_at: int | None) -> None:
        """Propose the threads that wrote a memory. This finds threads that name no user."""
        if not self._request.proposes_writers:
            return
        writers = await memories.threads_that_wrote(
            self._client, memory.address, erased_at=erased_at
        )
        for agent_id in writers:
            address = Address(agent_id)
            if address in self._items:
                continue
            # The thread may be in another database, or may have been erased.
            with self._noting_denial(), suppress(NotFoundError):
                dry_run = await self._dry_run(Item("thread", address))
                if dry_run.key_count:
                    owner = await self._threads.describe_owner(agent_id)
                    self._propose("thread", address, why=f"it wrote {memory.name}, and has {owner}")

    async def _propose_findings(self, occurrences: Iterable[Occurrence]) -> None:
        """Propose the threads and memories that have a checked text, and are not yet items."""
        not_erased = Coverage(item for item in self._items.values() if item.state != "erased")
        selected = Coverage(item for item in self._items.values() if item.state == "selected")
        found: dict[Item, list[Occurrence]] = {}
        for occurrence in occurrences:
            # What a fork inherits is found in its ancestor too, and is erased there.
            if not occurrence.is_erasable or occurrence.is_inherited:
                continue
            if occurrence.is_leftover_of(self._items.values()):
                continue
            # The requests of a thread that is kept can still be erased.
            if occurrence.is_covered_by(
                selected if occurrence.address.is_in_requests else not_erased
            ):
                continue
            item = await self._item_to_erase(occurrence.address)
            if item is not None:
                found.setdefault(item, []).append(occurrence)

        for item in sorted(found, key=lambda item: item.address):
            why = finding_of(item.address, found[item]).summary
            if item.kind == "thread":
                why += f", and it has {await self._threads.describe_owner(item.address.agent_id)}"
            elif item.kind == "requests":
                why += "; erasing this thread's requests keeps its conversation"
            # If the request has erased it before, the text was written there since.
            self._items.pop(item.address, None)
            if item.kind == "thread":
                self._items.pop(only_thread_in(item.address.agent_id), None)
            self._new_proposals.append(replace(item, why=why, state="proposed"))

    async def _item_to_erase(self, address: Address) -> Item | None:
        """Return the smallest item whose erasure removes a text that was found at an address.

        A thread repeats its messages in many keys, so it goes as a whole, unless the text is in its
        recorded requests. Otherwise only the key does: the other keys of `crm` or of the store may
        be other customers', even if someone has used `crm` as the id of a LangGraph thread.
        """
        if address.is_in_requests:
            return requests_of(address.agent_id)
        if not address.is_in_store:
            self._progress(f"Examining {address.agent_id}")
            history = await self._threads.history_of(address.agent_id)
            is_own_key = (
                history.is_langgraph_thread
                and bool(address.key)
                and not address.key.startswith(THREAD_KEYS)
            )
            if history.is_thread and not is_own_key:
                return Item("thread", Address(address.agent_id))
        if address.key:
            return Item("memory", address)
        # The text is in the agent's attributes.
        return None if address.is_in_store else Item("agent", address)

    async def _apply_decisions(self) -> None:
        """Make each new proposal selected, kept or still proposed, as the request says."""
        proposals, self._new_proposals = self._new_proposals, []
        selected_containers = []
        for item in self._items.values():
            if _is_selected_container(item):
                selected_containers.append(item)

        for item in proposals:
            if self._is_settled(item):
                continue
            if any(container.contains(item.address) for container in selected_containers):
                continue
            name = self._request.decision_name(item)
            if name in self._request.erase:
                self._progress(f"Examining {item.name}")
                await self._add_selected(item)
            elif name in self._request.keep:
                self._items[item.address] = replace(item, state="kept")
            else:
                self._items[item.address] = replace(item, state="proposed")

    def _is_settled(self, proposal: Item) -> bool:
        """Return whether a proposal is about an item that has its state already."""
        known = self._items.get(proposal.address)
        if known is None and proposal.kind != "keys" and proposal.address.is_whole_agent:
            known = self._items.get(only_thread_in(proposal.address.agent_id))
        if known is None:
            return False
        # These are proposed only with a readable value, so an erased one was written again.
        was_written_again = known.state == "erased" and proposal.kind in ("memory", "keys")
        return not was_written_again

    # -- The report --------------------------------------------------------------------------------

    async def _with_verdicts(self, items: Sequence[Item]) -> tuple[Item, ...]:
        """Say what the evidence shows about each proposed memory, even once it is decided."""
        chosen = [item for item in items if item.state in ("selected", "erased")]
        own_threads = {agent_id for item in chosen for agent_id in item.agent_ids}
        return tuple([await self._with_verdict(item, own_threads) for item in items])

    async def _with_verdict(self, item: Item, own_threads: set[str]) -> Item:
        if not item.is_memory_proposal or item.other_writers:
            return item
        memory = await self._evidence.about(item.address)
        verdict = decide(self._identity, memory)
        if verdict.others and self._request.filter:
            why = f"{item.why}; it also has versions of {describe_users(verdict.others)}"
            return replace(item, why=why, other_writers=verdict.others)
        why, threads = item.why, set()
        if not item.group:
            names = {name for version in memory.versions for name in version.threads}
            threads = set(await memories.agents_of_threads(self._client, names)) - own_threads
        if threads:
            why += f"; it also has versions of {len(threads):,} other thread(s)"
        if verdict.doubt:
            why += f", but {verdict.doubt}"
        is_own = verdict.owner == "own"
        return replace(item, why=why, other_thread_count=len(threads), is_own=is_own)

    def _reported_items(self) -> tuple[Item, ...]:
        """Return the items, except the undecided ones whose fate a larger item determines.

        For example, `memories/u1/note` needs no decision of its own if `memories/u1` is listed.
        """
        containers = []
        for item in self._items.values():
            is_listed_namespace = item.is_memory_namespace and item.state != "erased"
            is_kept_for_others = item.state == "kept" and bool(item.other_writers)
            if (is_listed_namespace and not is_kept_for_others) or _is_selected_container(item):
                containers.append(item)

        reported = []
        for item in self._items.values():
            is_undecided = item.state in ("proposed", "shared")
            # Keeping `recorded-requests` means those of the threads that stay.
            is_kept_requests = (item.kind, item.state) == ("requests", "kept")
            is_part = (is_undecided or is_kept_requests) and _is_part_of_another(item, containers)
            if not (is_part or self._awaits_its_thread(item)):
                reported.append(item)
        return tuple(reported)

    def _names_taken_for_others(self) -> tuple[str, ...]:
        """Return the memories that `_propose_by_name` passed over, and that no item covers."""
        listed = Coverage(item for item in self._items.values() if item.state != "erased")
        unlisted = [address for address in self._taken_for_others if address not in listed]
        return tuple(sorted(address.name for address in unlisted))

    def _awaits_its_thread(self, item: Item) -> bool:
        """Return whether these are proposed requests of a thread that is itself undecided."""
        if item.kind != "requests" or item.state != "proposed":
            return False
        agent_id = item.address.agent_id
        thread = self._items.get(only_thread_in(agent_id)) or self._items.get(Address(agent_id))
        return thread is not None and thread.state in ("proposed", "shared")

    def _note_unknown(self, text: str) -> None:
        if text not in self._unknown:
            self._unknown.append(text)

    @contextmanager
    def _noting_denial(self) -> Iterator[None]:
        """Turn a denied read into a general note, because the error would name a hidden agent."""
        try:
            yield
        except PermissionDeniedError:
            self._note_unknown(UNREADABLE)

    async def _dry_run(self, item: Item, **overrides: Any) -> ErasureStatus:
        """Ask the node what erasing an item would cover and leave."""
        arguments = item.erase_arguments() | overrides
        dry_run = await self._client.erase(**arguments, dry_run=True)
        if dry_run.incomplete:
            self._note_unknown("some forks or merges are too many to list, or unreadable to you")
        return dry_run


def _reject_parent_namespace(own: Address, named: list[Item]) -> None:
    """Raise InvalidRequestError if the request names a namespace above the customer's own.

    If `memories/u1` exists, then `memories` most likely has a namespace for every customer.
    """
    for item in named:
        if item.kind == "memory" and item.address != own and item.address.contains(own):
            raise InvalidRequestError(
                f"{item.name} may hold other customers' memories, so nothing was erased;"
                f" choose {own.name}"
            )


def _key_count(dry_run: ErasureStatus) -> int:
    return dry_run.key_count + sum(fork.key_count for fork in dry_run.forks)


def _is_selected_container(item: Item) -> bool:
    """Return whether an item is selected, and its erasure covers other addresses too."""
    return item.state == "selected" and (bool(item.forks) or not item.address.key)


def _is_part_of_another(item: Item, containers: list[Item]) -> bool:
    return any(other is not item and other.contains(item.address) for other in containers)
