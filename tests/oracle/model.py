"""The reference model: Statehouse's semantics as plain lists and loops.

It shares only the types of core.model and the keys of system records with the engine. Nothing is
indexed or encoded; every read scans the whole history. A fork is a copy.
"""

import json
from copy import copy
from itertools import chain

from statehouse_server.core import limits, system_records
from statehouse_server.core.errors import Reason
from statehouse_server.core.model import Action, Committed, Kind, Operation, Record
from statehouse_server.core.query_results import AgentRow, CursorRow, ForkRow, LabelRow

from tests.oracle.model_actions import outcomes, same_request
from tests.oracle.model_rejections import name_of, rejection


def _is_erasable(key):
    return key[:1] != "\x00" or key == system_records.ATTRIBUTES


class Version:
    """One version of one key, as a commit made it."""

    def __init__(self, operation, version, commit_ts, time_us):
        self.name = (operation.namespace, operation.agent_id, operation.key)
        self.kind, self.value = self.in_event = operation.kind, operation.value
        self.version, self.commit_ts, self.time_us = version, commit_ts, time_us
        self.attachment, self.is_attach = operation.attachment, operation.action == Action.ATTACH
        self.erased = False
        self.read_through = ()  # generations that can read it: the writer's, then the forks'

    def inherited_by(self, generation):
        """Returns a fork's own copy, which can be erased without affecting the original."""
        inherited = copy(self)
        inherited.read_through = (*self.read_through, generation)
        return inherited

    def is_selected(self, key, prefix, before):
        name = self.name[2]
        is_selected = name == key if key else name.startswith(prefix) and _is_erasable(name)
        return is_selected and self.commit_ts < before

    def erase(self):
        """Erases the value; replayed events still report its original kind."""
        self.kind, self.value, self.in_event, self.erased = 0, b"", (self.kind, b"erased"), True
        self.attachment = b""

    def record(self):
        fields = self.name[2], self.kind, self.value, self.version, self.commit_ts, self.time_us
        return Record(*fields, self.erased)


class Generation:
    """An agent between two removals; the first generation starts empty."""

    def __init__(self, after=0, version=0):
        self.after = after  # the commit_ts of the previous removal
        self.version = version  # the version of every key after that removal
        self.first_commit_ts = 0  # the commit_ts of the first write, or of the fork
        self.fork = None  # (parent, point)
        self.versions = []  # written by the agent, or inherited


class Model:
    """The state as lists: all commits, all versions as written, and each agent's versions."""

    def __init__(self):
        self.versions = []
        self.generations_by_agent = {}  # (namespace, agent) -> generations
        self.commits = []  # (commit_ts, time, transaction)
        self.stored_results = {}  # (client, sequence) -> (content, result)
        self.entries = []  # (time, commit_ts at the end, [(client, sequence)])
        self.sessions = {}  # client -> (acknowledged, expired), while it has a session
        self.floor = 0  # a client without a session is rejected if its born_at is lower
        self.erased = {}  # (namespace, agent) -> the commit_ts of its last erasure
        self.erasures = []  # (record version, affected generations, (key, prefix, before))

    @property
    def commit_ts(self):
        return len(self.commits)

    def highest_version(self):
        return max(version.version for version in self.versions)

    # -- Writing

    def apply(self, attempts, at_us):
        """attempts: (transaction, born_at, acknowledged) of one log entry; returns the results."""
        time_us = max([at_us] + [commit[1] for commit in self.commits[-1:]])
        self._expire_results(time_us)
        self.entries.append([time_us, 0, []])
        results = [self._attempt(*attempt, time_us) for attempt in attempts]
        self.entries[-1][1] = self.commit_ts
        if not self.entries[-1][2]:
            self.entries.pop()
        return results

    def _attempt(self, txn, born_at, acknowledged, time_us):
        op_id = (txn.client_id, txn.sequence)
        if txn.client_id not in self.sessions:
            if born_at < self.floor:
                return Reason.OP_ID_EXPIRED
        else:
            acknowledged_through, expired_through = self.sessions[txn.client_id]
            if txn.sequence <= acknowledged_through:
                return Reason.OP_ID_EXPIRED
            if op_id in self.stored_results:
                content, result = self.stored_results[op_id]
                results = result.results if isinstance(result, Committed) else ()
                is_same_request = same_request(content, txn, results)
                return result if is_same_request else Reason.OP_ID_REUSED
            if txn.sequence <= expired_through:
                return Reason.OP_ID_EXPIRED
        result = rejection(self, txn) or self._commit(txn, time_us)
        self.stored_results[op_id] = (txn, result)
        self.entries[-1][2].append(op_id)
        acknowledged_through, expired_through = self.sessions.get(txn.client_id, (0, 0))
        self.sessions[txn.client_id] = (max(acknowledged_through, acknowledged), expired_through)
        for client, sequence in list(self.stored_results):
            if client == txn.client_id and sequence <= acknowledged:
                del self.stored_results[client, sequence]
        return result

    def _commit(self, txn, time_us):
        commit_ts = self.commit_ts + 1
        operation_outcomes = outcomes(self, txn, time_us)
        if isinstance(operation_outcomes, Reason):
            return operation_outcomes
        version_numbers = []
        for index, (operation, _) in enumerate(operation_outcomes):
            if operation is None:
                skipped = txn.operations[index]
                version_numbers.append(self.get(name_of(skipped), commit_ts).version)
                continue
            name = (operation.namespace, operation.agent_id, operation.key)
            generations = self.generations_by_agent.setdefault(name[:2], [Generation()])
            generation = generations[-1]
            if operation.key == system_records.ERASED and not generation.first_commit_ts:
                generation = generations[-2]  # A removed agent stays removed.
            generation.first_commit_ts = generation.first_commit_ts or commit_ts
            if operation.key == system_records.FORK:
                generation.fork = parent, point = json.loads(operation.value)
                inherited = self.agent(name[0], parent, point, self.commit_ts)
                generation.versions = [version.inherited_by(generation) for version in inherited]
            # An erasure between two generations belongs to neither.
            before = [version for version in self.versions if version.name == name]
            before = [
                version.version for version in before if version.commit_ts > generations[-1].after
            ]
            if not operation.key.startswith(system_records.LEASE):  # Forks inherit no leases.
                before += [
                    version.version for version in generation.versions if version.name[2] == name[2]
                ]
            if operation.key == system_records.ERASED:
                before = [self._last_erasure(*name[:2], commit_ts)]
            version_numbers.append(max([generations[-1].version, *before]) + 1)
            self.versions.append(Version(operation, version_numbers[-1], commit_ts, time_us))
            self.versions[-1].read_through = (generation,)
            generation.versions.append(self.versions[-1])
            if operation.key == system_records.ERASED:
                removes = txn.operations[-1].key == system_records.REMOVED
                self._erase(name[:2], generation, *json.loads(operation.value), removes=removes)
            if operation.key == system_records.REMOVED:
                generations.append(Generation(commit_ts, self.highest_version() + 1))
        self.commits.append((commit_ts, time_us, txn))
        results = tuple([result for _, result in operation_outcomes if result is not None])
        return Committed(commit_ts, time_us, tuple(version_numbers), results)

    def _last_erasure(self, namespace, agent_id, at):
        """The version of this generation's last erasure record, or else of its parent's."""
        generation, name = (
            self.generation_at(namespace, agent_id, at),
            (namespace, agent_id, system_records.ERASED),
        )
        for version in reversed(self.versions):
            if version.name == name and generation.after < version.commit_ts <= at:
                return version.version
        if not generation.fork:
            return 0
        return self._last_erasure(namespace, generation.fork[0], min(at, generation.fork[1]))

    def _erase(self, agent, current, key, prefix, before, *, removes):
        """Erases what is readable through the agent, and deletes keys with such a value."""
        commit_ts, time_us = self.versions[-1].commit_ts, self.versions[-1].time_us
        self.erased[agent] = commit_ts
        before = before or commit_ts
        key = system_records.ATTRIBUTES if key == system_records.ATTRIBUTES_ALIAS else key
        attributes = [] if prefix else [system_records.ATTRIBUTES]
        live_records = [
            record
            for record in self.scan(*agent, prefix, commit_ts)
            + self._live(*agent, attributes, commit_ts, None)
            if record.commit_ts < before and record.key == (key or record.key)
        ]
        generations = {
            generation
            for generation in self.generations_by_agent[agent]
            if generation.first_commit_ts
        }
        self.erasures.append((self.versions[-1], generations, (key, prefix, before)))
        for generation in chain.from_iterable(self.generations_by_agent.values()):
            for version in generation.versions:
                is_affected = not generations.isdisjoint(version.read_through)
                if is_affected and version.kind and version.is_selected(key, prefix, before):
                    version.erase()
        for record in () if removes else live_records:
            deleted = Operation(*agent, record.key, 0, b"")
            self.versions.append(Version(deleted, record.version + 1, commit_ts, time_us))
            self.versions[-1].in_event, self.versions[-1].read_through = None, (current,)
            current.versions.append(self.versions[-1])

    def _expire_results(self, time_us):
        for _ in range(limits.RESULT_EXPIRY_ENTRIES_MAX):
            if not self.entries:
                return
            created_us, commit_ts, op_ids = self.entries[0]
            if created_us >= time_us - limits.DEDUP_WINDOW_US or commit_ts >= self.commit_ts:
                return
            self.entries.pop(0)
            for client, sequence in op_ids:
                acknowledged_through, expired_through = self.sessions[client]
                if sequence > acknowledged_through:
                    self.sessions[client] = (acknowledged_through, max(expired_through, sequence))
                self.stored_results.pop((client, sequence), None)
            for client in {client for client, _ in op_ids}:
                if not any(
                    client == client_id for entry in self.entries for client_id, _ in entry[2]
                ):
                    del self.sessions[client]
                    self.floor = max(self.floor, commit_ts + 1)

    # -- Reading
    #
    # `at` is the commit_ts to read; `last` is the view's commit_ts and defaults to `at`.

    def generation_at(self, namespace, agent_id, at):
        """The generation that contains a commit_ts, even if it had not started by then."""
        generations = self.generations_by_agent.get((namespace, agent_id), [Generation()])
        return [generation for generation in generations if generation.after <= at][-1]

    def agent_exists(self, namespace, agent_id):
        return self.generation_at(namespace, agent_id, self.commit_ts).first_commit_ts > 0

    def agent(self, namespace, agent_id, at, last=None):
        """The versions that an agent has at a commit_ts, each with the name of its writer."""
        generation = self.generation_at(namespace, agent_id, at)
        if generation.first_commit_ts > (at if last is None else last):
            return []
        return [version for version in generation.versions if version.commit_ts <= at]

    def _last_generation(self, namespace, agent_id, at, last):
        """The generation that contains a commit_ts, or the previous one if it has not started."""
        generation = self.generation_at(namespace, agent_id, at)
        # A fork inherits its parent's history, so it also covers points before it was created.
        has_started = 0 < generation.first_commit_ts <= (last if generation.fork else at)
        return (
            generation
            if has_started or not generation.after
            else self.generation_at(namespace, agent_id, generation.after - 1)
        )

    def last_versions(self, namespace, agent_id, at, last):
        """The versions of `_last_generation` up to a commit_ts, including its removal."""
        generation = self._last_generation(namespace, agent_id, at, last)
        if at < generation.first_commit_ts:
            return self.agent(namespace, agent_id, at, last)
        return [version for version in generation.versions if version.commit_ts <= at]

    def history(self, name, at, last):
        """A key's history at a commit_ts: across all generations, unless the agent is a fork."""
        versions = self.last_versions(*name[:2], at, last)
        if not self._last_generation(*name[:2], at, last).fork:
            versions = [
                version
                for version in self.versions
                if version.commit_ts <= at and version.name == name
            ]
        return [version for version in versions if version.name[2] == name[2]]

    def of(self, name, at, last=None):
        return [
            version for version in self.agent(*name[:2], at, last) if version.name[2] == name[2]
        ]

    def get(self, name, at, last=None):
        versions = self.of(name, at, last)
        if versions:
            return versions[-1].record()
        generation = self.generation_at(*name[:2], at)
        # A removal deletes every key, also those that were never written.
        return (
            Record(name[2], 0, b"", generation.version, generation.after, 0)
            if generation.after
            else None
        )

    def get_version(self, name, version, at):
        records = [
            candidate.record()
            for candidate in self.history(name, at, at)
            if candidate.version == version
        ]
        return records[0] if records else None

    def scan(self, namespace, agent_id, prefix, at, last=None):
        keys = {version.name[2] for version in self.agent(namespace, agent_id, at, last)}
        keys = {key for key in keys if key.startswith(prefix or key) and key[:1] != "\x00"}
        return self._live(namespace, agent_id, keys, at, last)

    def _live(self, namespace, agent_id, keys, at, last):
        records = [self.get((namespace, agent_id, key), at, last) for key in keys]
        live = [
            record for record in records if record is not None and record.kind != Kind.TOMBSTONE
        ]
        return sorted(live, key=lambda record: record.key.encode())

    def agents(self, namespace, at):
        first_commits = {
            agent: self.generation_at(agent_namespace, agent, at).first_commit_ts
            for agent_namespace, agent in self.generations_by_agent
            if agent_namespace == namespace and agent[:1] != "\x00"
        }
        return [
            AgentRow(name, first_commits[name])
            for name in sorted(first_commits, key=str.encode)
            if 0 < first_commits[name] <= at
        ]

    def namespaces(self, at):
        namespaces = {version.name[0] for version in self.versions if version.commit_ts <= at}
        return sorted(namespaces, key=str.encode)

    def resolve_time(self, time_us, at):
        return len([commit for commit in self.commits[:at] if commit[1] <= time_us])

    # -- System records

    def labels(self, namespace, agent_id, last):
        keys = {version.name[2] for version in self.agent(namespace, agent_id, last)}
        records = self._live(
            namespace,
            agent_id,
            {key for key in keys if key.startswith(system_records.LABEL)},
            last,
            last,
        )
        return [
            LabelRow(
                record.key.removeprefix(system_records.LABEL),
                json.loads(record.value),
                record.version,
                record.commit_ts,
                record.committed_at_us,
            )
            for record in records
        ]

    def cursors(self, namespace, last):
        keys = {version.name[2] for version in self.agent(namespace, system_records.CURSORS, last)}
        records = self._live(namespace, system_records.CURSORS, keys, last, last)
        return [
            CursorRow(
                record.key,
                *json.loads(record.value),
                record.version,
                record.commit_ts,
                True,
                record.committed_at_us,
            )
            for record in records
        ]

    def lineage(self, namespace, agent_id, last, at=None):
        at = last if at is None else at
        generation = self.generation_at(namespace, agent_id, at)
        if not generation.fork or generation.first_commit_ts > last:
            return ()
        fork, (parent, point) = (
            ForkRow(agent_id, *generation.fork, generation.first_commit_ts),
            generation.fork,
        )
        return (fork, *self.lineage(namespace, parent, last, point))

    def forks(self, namespace, agent_id, last):
        parent = self._last_generation(namespace, agent_id, last, last)
        generations = {
            agent: self.generation_at(agent_namespace, agent, last)
            for agent_namespace, agent in self.generations_by_agent
            if agent_namespace == namespace
        }
        forks = [
            ForkRow(agent, *generation.fork, generation.first_commit_ts)
            for agent, generation in generations.items()
            if generation.fork
            and generation.fork[0] == agent_id
            and generation.first_commit_ts <= last
            # Other generations of this name have their own forks.
            and self.generation_at(namespace, agent_id, generation.fork[1]) is parent
        ]
        return tuple(sorted(forks, key=lambda fork: fork.forked_at))
