"""Decides whose each turn was, in a thread that has had several users or tenants.

The first of these that applies to a turn gives its user:

1. The application's user field has an id in one of the turn's checkpoints. The last one counts.
2. The turn's config names a user.
3. The field had an id in an earlier turn and has been reset since: the user is unknown, because
   the turn may be the end of that user's visit or the beginning of the next one's.
4. The thread had users by the end of the turn: those.
5. The field gets its first id in a later turn: that user, who owns the thread from its beginning.

For example, if the field is empty, 7, 7, empty and 9 in five turns, the first three turns are
customer 7's, the fourth is unknown, and the fifth is customer 9's.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from statehouse.config import user_metadata
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import USER_FIELD, Labels, attribute_value
from statehouse.conversations.customers import CustomerId, Tenant, tenant_in
from statehouse.conversations.users import UNPROVEN
from statehouse.errors import NotFoundError, TrimmedError
from statehouse.integrations.langgraph._decoder.summary import labels_of_checkpoints
from statehouse.integrations.langgraph._decoder.users import StateUser, read_state_users
from statehouse.integrations.langgraph._format.user_field import UserField
from statehouse.provenance._history.thread_history import identify_thread
from statehouse.provenance._history.turns import ThreadHistory, ThreadTurn

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


@dataclass(slots=True)
class FieldHistory:
    """What the user field has been in the turns of one thread. It is empty if there is no field.

    Attributes:
        user_by_turn: The last id of each turn that has one.
        first_user: The first id that the field had, if any.
        turns_before_first_user: The turns that are known to precede that id.
        turns_after_reset: The turns without an id that follow a turn with one.
    """

    user_by_turn: dict[ThreadTurn, str] = field(default_factory=dict)
    first_user: str | None = None
    turns_before_first_user: set[ThreadTurn] = field(default_factory=set)
    turns_after_reset: set[ThreadTurn] = field(default_factory=set)


async def read_turn_customers(
    client: AsyncStatehouse, history: ThreadHistory, turn: ThreadTurn, field_history: FieldHistory
) -> tuple[CustomerId, ...]:
    """Return the customers of a turn, or none if they are unknown."""
    in_config = await _labels_in_config(client, turn)
    listed = {customer.id: customer for customer in history.customers}

    def customer(name: str, user_id: str, tenant: Tenant) -> CustomerId:
        """A turn need not repeat the tenant that its thread has."""
        known = listed.get(user_id, CustomerId(name, user_id))
        values = {name.removeprefix(UNPROVEN): [value] for name, value in (*known.tenant, *tenant)}
        return replace(known, tenant=tenant_in(values, history.of_clerks))

    tenant, field_name = tenant_in(in_config.metadata), user_metadata()[0]
    if turn in field_history.user_by_turn:
        return (customer(field_name, field_history.user_by_turn[turn], tenant),)
    if users := in_config.users:
        return tuple(customer(user.name, attribute_value(user.id), tenant) for user in users)
    if turn in field_history.turns_after_reset:
        return ()
    if turn.messages:
        identity = await identify_thread(client, turn.thread.agent_id, turn.messages[-1].commit_ts)
        if identity is not None and identity.customers:
            return tuple(
                customer(each.name, each.id, each.tenant + tenant) for each in identity.customers
            )
    if field_history.first_user is not None and turn in field_history.turns_before_first_user:
        return (customer(field_name, field_history.first_user, tenant),)
    return ()


async def _labels_in_config(client: AsyncStatehouse, turn: ThreadTurn) -> Labels:
    if not turn.checkpoints:
        return Labels()
    source = Source(client, turn.thread.agent_id, turn.checkpoints[-1].commit_ts)
    try:
        return (await labels_of_checkpoints(source, list(turn.checkpoints))).redacted()
    except (NotFoundError, TrimmedError):
        return Labels()


async def read_field_history(client: AsyncStatehouse, history: ThreadHistory) -> FieldHistory:
    """Read the user field in all turns of a thread."""
    by_key: dict[str, list[StateUser]] = {}
    with suppress(NotFoundError, TrimmedError):
        for state_user in await _read_state_users(client, history):
            by_key.setdefault(state_user.key, []).append(state_user)

    result = FieldHistory()
    is_readable_so_far = True
    for turn in history.turns:
        state_users: list[StateUser] = []
        for key, _ in turn.checkpoints:
            state_users.extend(by_key.get(key, ()))
        state_users.sort(key=lambda state_user: state_user.checkpoint_id)
        user_ids = [attribute_value(item.user_id) for item in state_users if item.user_id]
        # A checkpoint that cannot be read may have named somebody else than the next readable one.
        if not all(state_user.is_readable for state_user in state_users):
            is_readable_so_far = False

        if user_ids:
            result.user_by_turn[turn] = user_ids[-1]
            if result.first_user is None:
                result.first_user = user_ids[0]
        elif result.first_user is not None:
            result.turns_after_reset.add(turn)
        elif is_readable_so_far:
            result.turns_before_first_user.add(turn)
    return result


async def _read_state_users(client: AsyncStatehouse, history: ThreadHistory) -> list[StateUser]:
    """Read the fields that the thread's writers have declared, in all checkpoints of its turns."""
    checkpoints: list[tuple[str, int]] = []
    for turn in history.turns:
        checkpoints.extend(turn.checkpoints)
    if not checkpoints:
        return []  # Only LangGraph threads have a user field.
    agent_id = history.agent.agent_id
    last_commit = max(commit_ts for _, commit_ts in checkpoints)
    source = Source(client, agent_id, last_commit)
    # The history of the attributes also has the field of a thread that has been deleted.
    found = await client.tooling.attribute_history(agent_id=agent_id, names=[USER_FIELD])
    state_users = []
    for agent in found:
        for user_field in UserField.all_in(agent.values):
            state_users.extend(await read_state_users(source, user_field, checkpoints))
    return state_users
