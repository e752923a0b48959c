"""Valid requests for every call of the gateway, and the data that they refer to."""

import json
from typing import Any, NamedTuple

from statehouse.gateway.call_table import CALLS

from tests.helpers.gateway import put

SECRET = "classified"
"""Every read of the examples returns this text, in a name or a value."""


class Example(NamedTuple):
    """A request that test_gateway_access.py sends as several users.

    Attributes:
        is_filtered: It omits what the user may not read, instead of failing.
        revealed: What only a permitted user finds in the JSON of the response. A read that returns
            no names or values, such as a count, gives a part of its response: `'"count": 1'`.
    """

    name: str
    body: dict[str, Any]
    is_filtered: bool = False
    variant: str = ""
    revealed: str = SECRET

    @property
    def writes(self):
        return CALLS[self.name].writes and self.variant not in ("get", "search", "list")

    def __str__(self):
        return "-".join([*self.name.replace("_", "/").split("/"), self.variant]).rstrip("-")


def checkpoint(checkpoint_id):
    fields = {"v": 4, "id": checkpoint_id, "ts": "2026-01-31T12:00:00Z"}
    return THREAD | {
        "fields": fields | {"channel_versions": {"note": 1}, "versions_seen": {}},
        "metadata": json.dumps({"source": "loop", "step": 0, "parents": {}}),
        "values": {"note": NOTE, "messages": {"items": [json.dumps(MESSAGE)]}},
    }


def store(**operation):
    return {"operations": [operation]}


AGENT = {"agent_id": "scout"}
KEY = AGENT | {"key": SECRET}
CHAT = {"chat_id": "ada"}
MESSAGE = {"role": "user", "content": SECRET}
THREAD = {"thread_id": "thread"}
NOTE = {"text": json.dumps(SECRET)}
TASK = {"task_id": "task", "writes": [{"channel": "note", "value": NOTE}]}
ITEM = {"namespace": [SECRET], "key": "item"}
BATCH = "langgraph/store/batch"

EXAMPLES = [
    Example("state/get", KEY),
    Example("state/get_many", AGENT | {"keys": [SECRET]}),
    Example("state/scan", AGENT),
    Example("state/keys", AGENT),
    Example("state/search", AGENT | {"query": SECRET}),
    Example("state/query", {"agent_prefix": ""}, is_filtered=True),
    Example("state/count", {"agent_prefix": "scout", "key": SECRET}, True, revealed='"count": 1'),
    Example("commit", {"operations": [put("scout", "key", 1)]}),
    Example("history/replay", AGENT),
    Example("history/diff", AGENT | {"other": SECRET}),
    Example("history/explain", KEY),
    Example("history/impact", KEY),
    Example("history/trace", {"text": SECRET, "memory": "scout", "key": SECRET, "version": 1}),
    Example("history/trace", {"text": SECRET, "thread": "chat/ada"}, variant="thread"),
    Example("history/conversation", {"agent_id": "chat/ada"}),
    Example("history/chat", {"agent_id": "chat/ada"}),
    Example("agents/list", {}, is_filtered=True),
    Example("agents/find", {}, is_filtered=True),
    Example("agents/fork", AGENT | {"new_agent_id": "second"}),
    Example("agents/merge", {"source": SECRET, "target": "scout"}),
    Example("agents/erase", KEY | {"timeout": 0}),
    Example("chats/append", CHAT | {"messages": [MESSAGE]}),
    Example("chats/read", CHAT),
    Example("chats/delete", CHAT),
    Example("langgraph/checkpoints/get", THREAD),
    Example("langgraph/checkpoints/list", THREAD),
    Example("langgraph/checkpoints/list", {}, is_filtered=True, variant="all"),
    Example("langgraph/checkpoints/put", checkpoint("3") | {"checkpoint_id": "2"}),
    Example("langgraph/checkpoints/put_writes", THREAD | {"checkpoint_id": "2", "task": TASK}),
    Example("langgraph/checkpoints/delta_history", THREAD | {"channels": ["note"]}),
    Example("langgraph/threads/delete", THREAD),
    Example(BATCH, store(op="put", value="{}", **ITEM), variant="put"),
    Example(BATCH, store(op="get", **ITEM), variant="get"),
    Example(BATCH, store(op="search", namespace_prefix=[], query=SECRET), True, "search"),
    Example(BATCH, store(op="list_namespaces"), True, "list"),
]


def populate(gateway):
    attributes = {"op": "set_attributes", "agent_id": "scout", "attributes": {"tag": SECRET}}
    gateway.call("commit", operations=[put("scout", SECRET, SECRET), attributes])
    gateway.call("agents/fork", agent_id="scout", new_agent_id=SECRET)
    gateway.put(SECRET, "other", SECRET)
    gateway.call("chats/append", **CHAT, messages=[MESSAGE])
    gateway.call("langgraph/checkpoints/put", **checkpoint("1"))
    gateway.call("langgraph/checkpoints/put", **checkpoint("2"), checkpoint_id="1")
    gateway.call(BATCH, **store(op="put", value=json.dumps({"text": SECRET}), **ITEM))
