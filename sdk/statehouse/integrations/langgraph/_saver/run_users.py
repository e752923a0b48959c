"""Decides, when a run loads its checkpoint, whose thread it works on.

A user in the config always counts. One in `context=` may be a clerk who works on a customer's
thread, so it counts only if nothing else names a user: neither the config, nor a `user_field`, nor
the thread itself.
"""

from collections.abc import Mapping
from typing import Any
from uuid import UUID

from langgraph.checkpoint.base import get_checkpoint_metadata

from statehouse import AsyncStatehouse
from statehouse.config import user_metadata
from statehouse.conversations._decoding.tagging import as_label, attribute_value, user_attributes
from statehouse.integrations.langgraph._format.layout import CONTEXT_USERS, UUID_USERS
from statehouse.integrations.langgraph._runtime.fences import FencedRun
from statehouse.integrations.langgraph._runtime.recorded_reads import users_in_context
from statehouse.integrations.langgraph._saver.loading import Found


def uuid_users_in(config: Mapping[str, Any], metadata: Mapping[str, Any]) -> dict[str, str]:
    """Return the ids of the users that a run names by a UUID, which its `metadata` lacks."""
    given = {**config["configurable"], **(config.get("metadata") or {}), **metadata}
    return {name: str(given[name]) for name in user_metadata() if isinstance(given.get(name), UUID)}


def named_users(metadata: Mapping[str, Any]) -> dict[str, str]:
    """Return the ids of the users that a checkpoint's metadata names, by name."""
    ids = {name: as_label(metadata[name]) for name in user_metadata() if name in metadata}
    return {name: user_id for name, user_id in ids.items() if user_id}


def context_users_of(run: FencedRun | None, metadata: Mapping[str, Any]) -> Mapping[str, str]:
    """Return the users that a commit takes from its run's context. A subgraph may name its own."""
    return (
        run.users.of_context if run and run.users.of_context and not named_users(metadata) else {}
    )


async def settle(
    client: AsyncStatehouse, run: FencedRun, config: Any, found: Found, *, has_user_field: bool
) -> None:
    """Fill in `run.users`. This reads only for a user in the context whom the checkpoint lacks."""
    metadata = get_checkpoint_metadata(config, {})
    users = named_users({**metadata, **uuid_users_in(config, metadata)})
    stored = _users_of(found)
    if in_context := users_in_context(config):
        may_count = not (users or has_user_field or in_context == run.users.ignored)
        is_known = in_context.items() <= stored.items()
        if may_count and (is_known or not await _has_other_user(client, run, in_context)):
            users = run.users.of_context = in_context
        else:
            run.users.ignored = in_context
    run.users.are_stored = found.checkpoint is not None and users.items() <= stored.items()


def _users_of(found: Found) -> dict[str, str]:
    """Return the users that a checkpoint's commit gave its thread, except that of a user field."""
    if found.checkpoint is None:
        return {}
    record = found.record.value
    unlisted = record.get(UUID_USERS, {}) | record.get(CONTEXT_USERS, {})
    return named_users({**found.checkpoint.metadata, **unlisted})


async def _has_other_user(
    client: AsyncStatehouse, run: FencedRun, users: Mapping[str, str]
) -> bool:
    attributes = await client.get_attributes(run.graph.thread)
    # As in `users_of`, the first name with an id counts: the others are usually the same person's.
    ids = next((attributes[name] for name in user_attributes(attributes) if name in attributes), ())
    return not set(map(attribute_value, users.values())).issuperset(ids)
