"""The reference model's agent attributes: updates, and searches that look at every agent."""

import json

from msgspec import structs
from statehouse_server.core import limits
from statehouse_server.core.model import Kind
from statehouse_server.core.system_records import ATTRIBUTES

OVERFLOW = ["overflow", "true"]


def updated(operation, old_value, time_us):
    """Returns the write that an update resolves to. `old_value` is empty if there is none."""
    update = json.loads(operation.value)
    old, old_key = json.loads(old_value) if old_value and not update["replace"] else ([], 0)
    names = update["remove"] + [name for name, _ in update["set"]]
    pairs = []
    for pair in update["set"] + [pair for pair in old if pair[0] not in names] + update["add"]:
        if pair not in pairs:
            pairs.append(pair)
    if len(pairs) > limits.ATTRIBUTES_MAX:
        pairs = [pair for pair in pairs if pair != OVERFLOW][: limits.ATTRIBUTES_MAX - 1]
        pairs.append(OVERFLOW)
    if not pairs:
        return structs.replace(operation, kind=Kind.TOMBSTONE.value, value=b"")
    sort_key = max(old_key, time_us if update["sort_key"] is None else update["sort_key"])
    return structs.replace(operation, value=json.dumps([pairs, sort_key]).encode())


def pairs_of(model, namespace, agent_id, at):
    record = model.get((namespace, agent_id, ATTRIBUTES), at, model.commit_ts)
    return tuple(map(tuple, json.loads(record.value)[0])) if record and record.kind else ()


def find(model, namespace, where=(), prefix=""):
    """The (agent, pairs, sort key, commit_ts) of each match, in order."""
    matches = []
    for agent in model.agents(namespace, model.commit_ts):
        pairs = pairs_of(model, namespace, agent.agent_id, model.commit_ts)
        if pairs and set(where) <= set(pairs) and agent.agent_id.startswith(prefix):
            record = model.get((namespace, agent.agent_id, ATTRIBUTES), model.commit_ts)
            matches.append((agent.agent_id, pairs, json.loads(record.value)[1], record.commit_ts))
    return sorted(matches, key=lambda match: (-match[2], -match[3], match[0]))
