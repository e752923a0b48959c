"""The records of ADK sessions, which the session service and the importer write.

A session's agent is named `google-adk/<app>/<user>/<session>`. User-scoped state is stored in
`google-adk/<app>/<user>`, and app-scoped state in `google-adk/<app>`. The keys:

    session            the time of the last event; null before the first
    state/<key>        a state value, in the agent of its scope
    event/<order>      an event
    stored/<hash>      deduplicates events, by a hash of their id and time. The value has a hash of
                       the event, and the revision that it was appended to.

A session's revision is the commit_ts of its `session` key, which every event rewrites. A `Session`
object carries the revision that it was read at, in the attribute that ADK's database service uses.
"""

import hashlib
import json
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any, Final

from statehouse import AsyncStatehouse, AsyncTransaction, Get, Scan, StateResult
from statehouse._shared.extras import requires_extra
from statehouse._toolkit.batching import encoded
from statehouse._values.names import agent_path
from statehouse.conversations import tag_thread
from statehouse.conversations._formats.content import decoded
from statehouse.integrations._base.agent_names import store_names
from statehouse.integrations._base.items import append_items
from statehouse.integrations.google_adk.layout import adk_state_entry, adk_state_of
from statehouse.models import Ownership

with requires_extra("google-adk"):
    from google.adk.errors.already_exists_error import AlreadyExistsError
    from google.adk.events.event import Event
    from google.adk.events.event_actions import EventActions
    from google.adk.sessions import Session, State


def _as_state_delta(state: dict[str, Any]) -> Any:
    """ADK's public conversion. Unlike its private one, it turns NaN and infinity into null."""
    return EventActions(state_delta=state).model_dump(mode="json", by_alias=True)["stateDelta"]


try:
    from google.adk.sessions._session_util import make_json_safe_state as _make_json_safe
except ImportError:
    _make_json_safe = _as_state_delta

_OWNERSHIP: Final = Ownership(
    "Google ADK session",
    keys=["session", "event/*", "state/*", "stored/*"],
    advice="fork or roll back the whole agent, or append an event with a state_delta",
)
ACTOR: Final = "google-adk"
ROOT: Final = "google-adk"
AGENT_PATH_DEPTH: Final = 3
_TIME_S_MAX: Final = 1e11
"""An application may give an event any timestamp. Beyond this, it is not a date."""


def agent_of(*names: str) -> str:
    """Return the agent of an app, of its user, or of that user's session."""
    return agent_path(ROOT, names, AGENT_PATH_DEPTH)


async def create(tx: AsyncTransaction, session: Session) -> None:
    """Write a session without events. Raises AlreadyExistsError if its id is in use."""
    names = session.app_name, session.user_id, session.id
    agent_id = agent_of(*names)
    session_record, *leftovers = await tx.read(
        Get(agent_id, "session"),
        Scan(agent_id, "event/", limit=1),
        Scan(agent_id, "state/", limit=1),
    )
    if session_record.exists:
        raise AlreadyExistsError(f"Session with id {session.id} already exists.")
    # A new session must not adopt what a partial erasure left of an earlier one.
    if any(leftovers):
        raise AlreadyExistsError(
            f"Session with id {session.id} was partly erased. Delete it to reuse its id."
        )
    tx.write(agent_id, "session", None)
    store_names(tx, agent_id, names)
    write_state(tx, session, json_safe_state(session.state))
    tx.own(agent_id, _OWNERSHIP)
    tag(tx, session, ())


def tag(tx: AsyncTransaction, session: Session, newest_first: Iterable[Event]) -> None:
    """Tag a session whose events will be these, with the `custom_metadata` of its last run."""
    metadata: dict[str, Any] = {"user_id": session.user_id, "app_name": session.app_name}
    last, is_waiting, answered = None, False, set[str | None]()
    for event in newest_first:
        last = last or event
        if event.invocation_id == last.invocation_id:
            metadata = (event.custom_metadata or {}) | metadata
        is_waiting = is_waiting or not answered.issuperset(event.long_running_tool_ids or ())
        if event.author == "user" and event.content:
            # An answer resumes a run, and any other message starts a new one.
            if not (responses := event.get_function_responses()):
                break
            answered.update(response.id for response in responses)
    has_failed = last is not None and bool(last.error_code or last.error_message)
    time = last.timestamp if last else session.last_update_time
    tag_thread(
        tx,
        agent_of(session.app_name, session.user_id, session.id),
        ACTOR,
        metadata=metadata,
        status="failed" if has_failed else "waiting" if is_waiting else None,
        last_activity=datetime.fromtimestamp(time, UTC) if 0 < time < _TIME_S_MAX else None,
    )


def json_safe_state(state: dict[str, Any]) -> dict[str, Any]:
    """Convert state to JSON as ADK's own services do, without its `temp:` keys."""
    items = {key: value for key, value in state.items() if not key.startswith(State.TEMP_PREFIX)}
    storable: dict[str, Any] = _make_json_safe(items)
    return storable


def digest(value: Any) -> str:
    """Hash a JSON value, whatever the order of its fields."""
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


def as_json(event: Event) -> dict[str, Any]:
    """Serialize an event for storage, without its `temp:` state."""
    fields: dict[str, Any] = event.model_dump(mode="json", exclude_none=True)
    delta = fields.get("actions", {}).get("state_delta", {})
    for key in [key for key in delta if key.startswith(State.TEMP_PREFIX)]:
        del delta[key]
    return fields


def write_state(tx: AsyncTransaction, session: Session, state: dict[str, Any]) -> None:
    """Write each value to the agent of its scope."""
    app_agent, user_agent = (
        agent_of(session.app_name),
        agent_of(session.app_name, session.user_id),
    )
    session_agent = agent_of(session.app_name, session.user_id, session.id)
    for key, value in state.items():
        if key.startswith(State.APP_PREFIX):
            agent_id, name = app_agent, key.removeprefix(State.APP_PREFIX)
        elif key.startswith(State.USER_PREFIX):
            agent_id, name = user_agent, key.removeprefix(State.USER_PREFIX)
        else:
            agent_id, name = session_agent, key
        stored_key, stored = adk_state_entry(name, value)
        tx.put(agent_id, stored_key, encoded(stored)[0])


def state_of(rows: list[StateResult]) -> dict[str, Any]:
    """Decode an agent's state rows. The names have no scope prefix."""
    return {
        name: value
        for row in rows
        for name, value in adk_state_of(row.key, decoded(row.value)).items()
    }


def dedup_key(event: dict[str, Any]) -> str:
    """Return the key that says whether an event is stored."""
    return f"stored/{digest([event['id'], event['timestamp']])}"


async def write_event(
    client: AsyncStatehouse,
    tx: AsyncTransaction,
    agent_id: str,
    event: dict[str, Any],
    revision: int,
) -> None:
    """Append an event to a session that is at this revision. Its state changes are not written."""
    await append_items(client, tx, agent_id, "event/", [event])
    tx.write(agent_id, dedup_key(event), {"digest": digest(event), "revision": str(revision)})
    tx.write(agent_id, "session", event["timestamp"])
