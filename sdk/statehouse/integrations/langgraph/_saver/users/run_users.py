"""Decides, when a run loads its checkpoint, whose thread it works on.

A user in the config always counts. One in `context=` may be a clerk who works on a customer's
thread, so it owns the thread only if nothing else names a user: neither the config, nor a
`user_field`, nor the thread itself.

If the thread's first user came from a context too, nothing tells a clerk from a second customer.
The second is then a *visitor*: the thread is shared for an erasure or a copy, but keeps its owner.
"""

from collections.abc import Mapping, Sequence
from typing import Any
from uuid import UUID

from langgraph.checkpoint.base import get_checkpoint_metadata

from statehouse import AsyncStatehouse
from statehouse.config import user_metadata
from statehouse.conversations._decoding.tagging import (
    USER_ATTRIBUTE,
    as_label,
    attribute_value,
    user_attributes,
)
from statehouse.conversations.users import TENANT_NAMES
from statehouse.integrations.langgraph._format.layout import (
    CONTEXT_USER_ID,
    CONTEXT_USERS,
    UUID_USERS,
)
from statehouse.integrations.langgraph._runtime.fences import FencedRun, RunUsers
from statehouse.integrations.langgraph._runtime.recorded_reads import (
    context_tenants,
    ids_in_context,
)
from statehouse.integrations.langgraph._saver.loading.lookup import Found


def uuid_users_in(config: Mapping[str, Any], metadata: Mapping[str, Any]) -> dict[str, str]:
    """Return the users and tenants that a run names by a UUID, which its `metadata` lacks."""
    given = {**config["configurable"], **(config.get("metadata") or {}), **metadata}
    names = [name for name in (*user_metadata(), *TENANT_NAMES) if name in given]
    return {name: str(given[name]) for name in names if isinstance(given[name], UUID)}


def named_users(metadata: Mapping[str, Any]) -> dict[str, str]:
    """Return the ids of the users that a checkpoint's metadata names, by name."""
    ids = {name: as_label(metadata[name]) for name in user_metadata() if name in metadata}
    return {name: user_id for name, user_id in ids.items() if user_id}


def context_users_of(run: FencedRun | None, metadata: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the `CONTEXT_USERS` of a commit: the users and tenants from its run's context.

    Those in its `metadata` come first. A subgraph may name its own there.
    """
    if run is None:
        return {}
    users = run.users
    tenants = {name: text for name, text in users.tenants.items() if not metadata.get(name)}
    if users.of_context and not named_users(metadata):
        return {**users.of_context, **tenants}
    if not tenants or users.has_clerk or users.visitors:
        return tenants
    return {**tenants, CONTEXT_USER_ID: None}  # The context names no other user.


async def settle(
    client: AsyncStatehouse, run: FencedRun, config: Any, found: Found, *, has_user_field: bool
) -> None:
    """Fill in `run.users`. This reads only for a user in the context whom the checkpoint lacks."""
    users, stored = run.users, _metadata_of(found)
    metadata = get_checkpoint_metadata(config, {})
    in_config = named_users({**metadata, **uuid_users_in(config, metadata)})
    in_context = ids_in_context(config, user_metadata())
    were_visitors, users.visitors = in_context == users.visitors, {}
    if in_context:
        if in_config or has_user_field or in_context == users.ignored:
            users.ignored = in_context
        elif _includes(named_users(stored), in_context):
            users.of_context = in_context
        else:
            attributes = await client.get_attributes(run.graph.thread)
            _assign_role(users, in_context, attributes, may_be_first=not were_visitors)

    recorded = in_config or users.of_context or users.visitors
    users.tenants, users.has_clerk = context_tenants(
        config, map(attribute_value, recorded.values()), stored if found.checkpoint else None
    )

    is_listed = _includes(named_users(stored), in_config or users.of_context)
    users.are_stored = found.checkpoint is not None and is_listed and not users.visitors


def _assign_role(
    users: RunUsers,
    in_context: Mapping[str, str],
    attributes: Mapping[str, Sequence[str]],
    *,
    may_be_first: bool,
) -> None:
    """Note whether the users in a context own a thread with these attributes, or only share it."""
    names = [name for name in user_attributes(attributes) if name != CONTEXT_USER_ID]
    # As in `users_of`, the first name with an id counts: the others are usually the same person's.
    owners = next((attributes[name] for name in names if name in attributes), ())
    has_other_owner = not set(map(attribute_value, in_context.values())).issuperset(owners)
    if not has_other_owner and (owners or may_be_first):
        users.of_context, users.are_first = in_context, not owners
    elif CONTEXT_USER_ID in attributes.get(USER_ATTRIBUTE, ()):
        users.visitors = in_context
    else:
        users.ignored = in_context


def _metadata_of(found: Found) -> dict[str, Any]:
    """Return the metadata that a checkpoint's commit gave its thread, except a user field's."""
    if found.checkpoint is None:
        return {}
    record = found.record.value
    unlisted = record.get(UUID_USERS, {}) | record.get(CONTEXT_USERS, {})
    return {**found.checkpoint.metadata, **unlisted}


def _includes(metadata: Mapping[str, Any], ids: Mapping[str, str]) -> bool:
    return all(metadata.get(name) == text for name, text in ids.items())
