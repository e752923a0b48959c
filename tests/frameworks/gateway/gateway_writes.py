"""Requests for every call of the gateway that writes, also those that find nothing to do.

Each is about one agent, its `subject`. A late duplicate would do damage once `later` was sent.
"""

import json
from typing import Any, NamedTuple

from tests.helpers.gateway import put

Request = tuple[str, dict[str, Any]]

PUT, PUT_WRITES = "langgraph/checkpoints/put", "langgraph/checkpoints/put_writes"
BATCH = "langgraph/store/batch"


class Write(NamedTuple):
    """A request that succeeds after those in `before`.

    Attributes:
        commits: How many it makes without a key, as in 0.17.0.
        keyed_commits: How many it makes with one.
    """

    label: str
    subject: str
    before: list[Request]
    request: Request
    later: list[Request]
    commits: int
    keyed_commits: int

    def __str__(self):
        return self.label.replace(" ", "-")


def value(agent_id, text, key="key"):
    return "commit", {"operations": [put(agent_id, key, text)]}


def message(text, chat_id="ben", **fields):
    return "chats/append", {"chat_id": chat_id, "messages": [{"content": text}], **fields}


def task(text, channel="note", task_id="task"):
    write = {"channel": channel, "value": {"text": json.dumps(text)}}
    return {"task_id": task_id, "task_path": "~node", "writes": [write]}


def checkpoint(checkpoint_id, text, thread_id="t", parent=None, **fields):
    return PUT, {
        "thread_id": thread_id,
        "checkpoint_id": parent,
        "fields": {"v": 4, "id": checkpoint_id, "channel_versions": {"note": checkpoint_id}},
        "metadata": '{"source":"loop"}',
        "values": {"note": {"text": json.dumps(text)}},
        **fields,
    }


def writes(text, channel="note", thread_id="t"):
    return PUT_WRITES, {"thread_id": thread_id, "checkpoint_id": "1", "task": task(text, channel)}


def item(text, key="key", **fields):
    stored = text and json.dumps({"text": text})
    operation = {"op": "put", "namespace": ["u"], "key": key, "value": stored}
    return BATCH, {"operations": [operation], **fields}


def erasure(agent_id, **fields):
    return "agents/erase", {"agent_id": agent_id, "timeout": 0, **fields}


def delete_chat(erase):
    return "chats/delete", {"chat_id": "ben", "erase": erase}


def delete_thread(erase):
    return "langgraph/threads/delete", {"thread_id": "t", "erase": erase}


CHAT, STORE = "chat/ben", "store/u"
FORK = "agents/fork", {"agent_id": "a", "new_agent_id": "draft"}
MERGE = "agents/merge", {"source": "draft", "target": "a"}
FIRST, SECOND = checkpoint("1", "old"), checkpoint("2", "next", parent="1")
WITH_TASKS = checkpoint("2", "next", parent="1", tasks=[task(1), task(2, "__error__", "other")])
ABSENT = {"preconditions": [{"agent_id": "a", "key": "key", "absent": True}]}

OLD_VALUE, NEW_VALUE = [value("a", "old")], [value("a", "new")]
OLD_CHAT, NEW_CHAT = [message("old")], [message("new")]
OLD_ITEM, NEW_ITEM = [item("old")], [item("new")]
NEW_THREAD = [checkpoint("7", "new")]
FORKED, NEW_DRAFT = [*OLD_VALUE, FORK], [value("draft", "new")]

WRITES = [
    Write("commit", "a", [], value("a", "old"), NEW_VALUE, 1, 1),
    Write("commit if absent", "a", [], ("commit", value("a", 1)[1] | ABSENT), NEW_VALUE, 1, 1),
    Write("fork", "draft", OLD_VALUE, FORK, NEW_DRAFT, 1, 1),
    Write("merge", "a", [*FORKED, value("draft", "good")], MERGE, NEW_DRAFT, 1, 1),
    Write("merge nothing", "a", FORKED, MERGE, NEW_DRAFT, 0, 1),
    Write("erase a key", "a", OLD_VALUE, erasure("a", key="key"), NEW_VALUE, 1, 1),
    Write("erase forks", "a", FORKED, erasure("a", everything=True, forks=True), NEW_DRAFT, 1, 1),
    Write("append", CHAT, [], message("hi"), NEW_CHAT, 1, 1),
    Write("append first", CHAT, [], message("hi", after=""), NEW_CHAT, 1, 1),
    Write("delete a chat", CHAT, OLD_CHAT, delete_chat(False), NEW_CHAT, 1, 1),
    Write("erase a chat", CHAT, OLD_CHAT, delete_chat(True), NEW_CHAT, 1, 1),
    Write("delete no chat", CHAT, [], delete_chat(False), NEW_CHAT, 0, 1),
    Write("erase no chat", CHAT, [], delete_chat(True), NEW_CHAT, 0, 1),
    Write("first checkpoint", "t", [], FIRST, NEW_THREAD, 1, 1),
    Write("next checkpoint", "t", [FIRST], SECOND, NEW_THREAD, 1, 1),
    Write("checkpoint with tasks", "t", [FIRST], WITH_TASKS, NEW_THREAD, 2, 2),
    Write("stored checkpoint", "t", [FIRST, SECOND], FIRST, NEW_THREAD, 0, 1),
    Write("result", "t", [FIRST], writes("done"), NEW_THREAD, 1, 1),
    Write("stored result", "t", [FIRST, writes("won")], writes("done"), NEW_THREAD, 1, 1),
    Write("interrupt", "t", [FIRST], writes("?", "__interrupt__"), NEW_THREAD, 1, 1),
    Write("delete a thread", "t", [FIRST], delete_thread(False), NEW_THREAD, 1, 1),
    Write("erase a thread", "t", [FIRST], delete_thread(True), NEW_THREAD, 3, 4),
    Write("delete no thread", "t", [], delete_thread(False), NEW_THREAD, 0, 1),
    Write("erase no thread", "t", [], delete_thread(True), NEW_THREAD, 0, 3),
    Write("put an item", STORE, [], item("old"), NEW_ITEM, 1, 1),
    Write("delete an item", STORE, OLD_ITEM, item(None), NEW_ITEM, 1, 1),
    Write("erase an item", STORE, OLD_ITEM, item(None, erase_on_delete=True), NEW_ITEM, 1, 2),
    Write("delete no item", STORE, [], item(None), NEW_ITEM, 0, 1),
    Write("erase no item", STORE, [], item(None, erase_on_delete=True), NEW_ITEM, 0, 1),
]
