"""The reference model's agent attributes: updates, and searches that look at every agent."""

import json

from msgspec import structs
from statehouse_server.core import limits
from statehouse_server.core.model import Kind
from statehouse_server.core.system_records import ATTRIBUTES

OVERFLOW = ["overflow", "true"]
FRAMEWORK_STATE = [["status", "waiting"], ["status", "failed"], ["unordered", "true"]]


def _identity(pairs):
    """The framework and the users."""
    names = ["framework", "user_attribute", "user_id", "langfuse_user_id"]
    names += [value for name, value in pairs if name == "user_attribute"]
    return [pair for pair in pairs if pair[0] in names]


def updated(operation, old_value, time_us):
    """Returns the write that an update resolves to. `old_value` is empty if there is none.

    Returns None if the update is rejected.
    """
    update = json.loads(operation.value)
    old, old_key = json.loads(old_value) if old_value else ([], 0)
    if update["replace"]:
        stays_thread = "framework" in dict(old) and "framework" not in update["remove"]
        survivors = _identity(old) if stays_thread else []
        if survivors and "framework" not in dict(update["set"]):
            survivors += [pair for pair in old if pair in FRAMEWORK_STATE]
        old, old_key = survivors, 0
    names = update["remove"] + [name for name, _ in update["set"]]
    pairs = []
    for pair in update["set"] + [pair for pair in old if pair[0] not in names] + update["add"]:
        if pair not in pairs:
            pairs.append(pair)
    if len(pairs) > limits.ATTRIBUTES_MAX:
        if not {"framework", "user_attribute"} & dict(pairs).keys():
            return None
        identity = _identity(pairs)
        own = [pair for pair in identity if pair[0] in ("framework", "user_attribute")]
        users = [pair for pair in identity if pair not in own]
        given = update["set"] + update["add"]
        pairs = [
            *[pair for pair in own if pair in given],
            *[pair for pair in own if pair not in given],
            *[pair for pair in users if pair in given],
            *[pair for pair in users if pair not in given],
            *[pair for pair in pairs if pair not in identity],
        ]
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


def history(model, namespace, pair):
    """By agent that ever had the pair: all values of its name, and the last attributes."""
    found = {}
    for (agent_namespace, agent_id), generations in sorted(model.generations_by_agent.items()):
        versions = [
            tuple(map(tuple, json.loads(version.value)[0]))
            for generation in generations
            for version in generation.versions
            if version.name[2] == ATTRIBUTES and version.kind
        ]
        if agent_namespace == namespace and any(pair in pairs for pairs in versions):
            values = {other for pairs in versions for other in pairs if other[0] == pair[0]}
            found[agent_id] = values, versions[-1], not model.agent_exists(namespace, agent_id)
    return found
