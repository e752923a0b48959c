"""Every call of the HTTP API."""

from typing import Final

from statehouse.gateway.call import Call
from statehouse.gateway.calls import (
    agents,
    chats,
    commit,
    history,
    langgraph_saver,
    langgraph_store,
    state,
)

CALLS: Final[dict[str, Call]] = {
    call.name: call
    for area in (
        state,
        commit,
        history,
        agents,
        langgraph_saver,
        langgraph_store,
        chats,
    )
    for call in area.CALLS
}
