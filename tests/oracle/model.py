"""The reference model: Statehouse's semantics as plain lists and loops.

It shares only the types of core.model and the keys of system records with the engine. Nothing is
indexed or encoded; every read scans the whole history. A fork is a copy.
"""

from __future__ import annotations

import json
from copy import copy
from itertools import chain

from statehouse_server.core import limits, system_records
from statehouse_server.core.errors import Reason
from statehouse_server.core.model import (
    Committed,
    Kind,
    Operation,
    Record,
)
from statehouse_server.core.query_results import AgentRow, CursorRow, ForkRow, LabelRow

from tests.oracle.model_actions import outcomes, same_request
from tests.oracle.model_refusals import name_of, refusal


class Version:
    """One version of one key, as a commit made it."""

    def __init__(self, operation, version, commit_ts, time_us):
        self.name = (operation.namespace, operation.agent_id, operation.key)
        self.kind, self.value = self.told = operation.kind, operation.value
        self.version, self.commit_ts, self.time_us = version, commit_ts, time_us
        self.erased = False
        self.read_through = ()  # the generations that have it: the writer's, then the forks' in turn

    def inherited_by(self, life):
        """A fork's own copy: erasing it leaves the original."""
        inherited = copy(self)
        inherited.read_through = (*self.read_through, life)
        return inherited

    def is_selected(self, key, prefix, before):
        name = self.name[2]
        is_meant = name == key if key else name.startswith(prefix) and name[:1] != "\x00"
        return is_meant and self.commit_ts < before

    def erase(self):
        """Erases the value; its event still has the kind."""
        self.kind, self.value, self.told, self.erased = 0, b"", (self.kind, b"erased"), True

    def record(self):
        told = self.name[2], self.kind, self.value, self.version, self.commit_ts, self.time_us
        return Record(*told, self.erased)


class Life:
    """An agent between two removals; the first generation starts empty."""

    def __init__(self, after=0, version=0):
        self.after, self.version = after, version  # the removal before, and the versions by then
        self.begun = 0  # the commit_ts of the first write, or of the fork
        self.fork = None  # (parent, point)
        self.versions = []  # its own, and copied by a fork


class Model:
    """The state as lists: of all commits, of all versions as written, and of each agent's."""

    def __init__(self):
        self.versions = []
        self.lives = {}  # (namespace, agent) -> generations
        self.commits = []  # (commit_ts, time, transaction)
        self.receipts = {}  # (client, sequence) -> (content, answer)
        self.groups = []  # (time, commit_ts at the end, [(client, sequence)])
        self.gone = {}  # client -> (acknowledged, expired), while it has a session
        self.floor = 0
        self.erased = {}  # (namespace, agent) -> the commit_ts of its last erasure
        self.erasures = []  # (the version of its record, the generations it reached, (key, prefix, before))

    @property
    def commit_ts(self):
        return len(self.commits)

    def highest_version(self):
        return max(version.version for version in self.versions)

    # -- Writing

    def apply(self, attempts, at_us):
        """attempts: (transaction, born_at, acknowledged) of one group; returns the answers."""
        time_us = max([at_us] + [commit[1] for commit in self.commits[-1:]])
        self._forget(time_us)
        self.groups.append([time_us, 0, []])
        answers = [self._attempt(*attempt, time_us) for attempt in attempts]
        self.groups[-1][1] = self.commit_ts
        if not self.groups[-1][2]:
            self.groups.pop()
        return answers

    def _attempt(self, made, born_at, acknowledged, time_us):
        op_id = (made.client_id, made.sequence)
        if made.client_id not in self.gone:
            if born_at < self.floor:
                return Reason.OP_ID_EXPIRED
        else:
            let_go, expired = self.gone[made.client_id]
            if made.sequence <= let_go:
                return Reason.OP_ID_EXPIRED
            if op_id in self.receipts:
                content, answer = self.receipts[op_id]
                results = answer.results if isinstance(answer, Committed) else ()
                same = same_request(content, made, results)
                return answer if same else Reason.OP_ID_REUSED
            if made.sequence <= expired:
                return Reason.OP_ID_EXPIRED
        answer = refusal(self, made) or self._commit(made, time_us)
        self.receipts[op_id] = (made, answer)
        self.groups[-1][2].append(op_id)
        let_go, expired = self.gone.get(made.client_id, (0, 0))
        self.gone[made.client_id] = (max(let_go, acknowledged), expired)
        for client, sequence in list(self.receipts):
            if client == made.client_id and sequence <= acknowledged:
                del self.receipts[client, sequence]
        return answer

    def _commit(self, made, time_us):
        commit_ts = self.commit_ts + 1
        written = outcomes(self, made)
        if isinstance(written, Reason):
            return written
        numbers = []
        for place, (operation, _) in enumerate(written):
            if operation is None:
                skipped = made.operations[place]
                numbers.append(self.get(name_of(skipped), commit_ts).version)
                continue
            name = (operation.namespace, operation.agent_id, operation.key)
            lives = self.lives.setdefault(name[:2], [Life()])
            life = lives[-1]
            if operation.key == system_records.ERASED and not life.begun:
                life = lives[-2]  # A removed agent stays removed.
            life.begun = life.begun or commit_ts
            if operation.key == system_records.FORK:
                life.fork = parent, point = json.loads(operation.value)
                inherited = self.agent(name[0], parent, point, self.commit_ts)
                life.versions = [version.inherited_by(life) for version in inherited]
            # An erasure between two generations belongs to neither.
            before = [one for one in self.versions if one.name == name]
            before = [one.version for one in before if one.commit_ts > lives[-1].after]
            if not operation.key.startswith(system_records.LEASE):  # Forks inherit no leases.
                before += [one.version for one in life.versions if one.name[2] == name[2]]
            if operation.key == system_records.ERASED:
                before = [self._last_erasure(*name[:2], commit_ts)]
            numbers.append(max([lives[-1].version, *before]) + 1)
            self.versions.append(Version(operation, numbers[-1], commit_ts, time_us))
            self.versions[-1].read_through = (life,)
            life.versions.append(self.versions[-1])
            if operation.key == system_records.ERASED:
                removes = made.operations[-1].key == system_records.REMOVED
                self._erase(name[:2], life, *json.loads(operation.value), removes=removes)
            if operation.key == system_records.REMOVED:
                lives.append(Life(commit_ts, self.highest_version() + 1))
        self.commits.append((commit_ts, time_us, made))
        results = tuple([result for _, result in written if result is not None])
        return Committed(commit_ts, time_us, tuple(numbers), results)

    def _last_erasure(self, namespace, agent_id, at):
        """The version of the last erasure record since the removal, own or else inherited."""
        life, name = (
            self.life(namespace, agent_id, at),
            (namespace, agent_id, system_records.ERASED),
        )
        for version in reversed(self.versions):
            if version.name == name and life.after < version.commit_ts <= at:
                return version.version
        if not life.fork:
            return 0
        return self._last_erasure(namespace, life.fork[0], min(at, life.fork[1]))

    def _erase(self, agent, life, key, prefix, before, *, removes):
        """Erases what is readable through the agent, and deletes keys with such a value."""
        commit_ts, time_us = self.versions[-1].commit_ts, self.versions[-1].time_us
        self.erased[agent] = commit_ts
        before = before or commit_ts
        held = [
            record
            for record in self.scan(*agent, prefix, commit_ts)
            if record.commit_ts < before and record.key == (key or record.key)
        ]
        lives = {generation for generation in self.lives[agent] if generation.begun}
        self.erasures.append((self.versions[-1], lives, (key, prefix, before)))
        for generation in chain.from_iterable(self.lives.values()):
            for version in generation.versions:
                is_reached = not lives.isdisjoint(version.read_through)
                if is_reached and version.kind and version.is_selected(key, prefix, before):
                    version.erase()
        for record in () if removes else held:
            deleted = Operation(*agent, record.key, 0, b"")
            self.versions.append(Version(deleted, record.version + 1, commit_ts, time_us))
            self.versions[-1].told, self.versions[-1].read_through = None, (life,)
            life.versions.append(self.versions[-1])

    def _forget(self, time_us):
        for _ in range(limits.RECEIPT_GROUPS_EXPIRED_MAX):
            if not self.groups:
                return
            made_us, commit_ts, op_ids = self.groups[0]
            if made_us >= time_us - limits.RECEIPT_WINDOW_US or commit_ts >= self.commit_ts:
                return
            self.groups.pop(0)
            for client, sequence in op_ids:
                let_go, expired = self.gone[client]
                if sequence > let_go:
                    self.gone[client] = (let_go, max(expired, sequence))
                self.receipts.pop((client, sequence), None)
            for client in {client for client, _ in op_ids}:
                if not any(client == one for group in self.groups for one, _ in group[2]):
                    del self.gone[client]
                    self.floor = max(self.floor, commit_ts + 1)

    # -- Reading
    #
    # `at` is the commit_ts to read; `last` is the view's commit_ts and defaults to `at`.

    def life(self, namespace, agent_id, at):
        """The generation that contains a commit_ts, even if it had not started by then."""
        lives = self.lives.get((namespace, agent_id), [Life()])
        return [one for one in lives if one.after <= at][-1]

    def lives_now(self, namespace, agent_id):
        return self.life(namespace, agent_id, self.commit_ts).begun > 0

    def agent(self, namespace, agent_id, at, last=None):
        """The versions that an agent has at a commit_ts, each with the name of its writer."""
        life = self.life(namespace, agent_id, at)
        if life.begun > (at if last is None else last):
            return []
        return [one for one in life.versions if one.commit_ts <= at]

    def _last_life(self, namespace, agent_id, at, last):
        """The generation that contains a commit_ts, or the previous one if it has not started."""
        life = self.life(namespace, agent_id, at)
        # A fork has its parent's history, back to the removal.
        is_begun = 0 < life.begun <= (last if life.fork else at)
        return (
            life if is_begun or not life.after else self.life(namespace, agent_id, life.after - 1)
        )

    def last_versions(self, namespace, agent_id, at, last):
        """The versions of that generation up to a commit_ts, including its removal."""
        life = self._last_life(namespace, agent_id, at, last)
        if at < life.begun:
            return self.agent(namespace, agent_id, at, last)
        return [one for one in life.versions if one.commit_ts <= at]

    def history(self, name, at, last):
        """A key's history at a commit_ts: across all generations, unless the agent is a fork."""
        made = self.last_versions(*name[:2], at, last)
        if not self._last_life(*name[:2], at, last).fork:
            made = [one for one in self.versions if one.commit_ts <= at and one.name == name]
        return [one for one in made if one.name[2] == name[2]]

    def of(self, name, at, last=None):
        return [one for one in self.agent(*name[:2], at, last) if one.name[2] == name[2]]

    def get(self, name, at, last=None):
        versions = self.of(name, at, last)
        if versions:
            return versions[-1].record()
        life = self.life(*name[:2], at)
        # A removal deletes every key, also those that were never written.
        return Record(name[2], 0, b"", life.version, life.after, 0) if life.after else None

    def get_version(self, name, version, at):
        found = [one.record() for one in self.history(name, at, at) if one.version == version]
        return found[0] if found else None

    def scan(self, namespace, agent_id, prefix, at, last=None):
        keys = {one.name[2] for one in self.agent(namespace, agent_id, at, last)}
        keys = {key for key in keys if key.startswith(prefix or key) and key[:1] != "\x00"}
        return self._live(namespace, agent_id, keys, at, last)

    def _live(self, namespace, agent_id, keys, at, last):
        records = [self.get((namespace, agent_id, key), at, last) for key in keys]
        live = [one for one in records if one is not None and one.kind != Kind.TOMBSTONE]
        return sorted(live, key=lambda record: record.key.encode())

    def agents(self, namespace, at):
        found = {
            agent: self.life(where, agent, at).begun
            for where, agent in self.lives
            if where == namespace and agent[:1] != "\x00"
        }
        return [
            AgentRow(one, found[one])
            for one in sorted(found, key=str.encode)
            if 0 < found[one] <= at
        ]

    def namespaces(self, at):
        found = {one.name[0] for one in self.versions if one.commit_ts <= at}
        return sorted(found, key=str.encode)

    def resolve_time(self, time_us, at):
        return len([commit for commit in self.commits[:at] if commit[1] <= time_us])

    # -- System records

    def labels(self, namespace, agent_id, last):
        keys = {one.name[2] for one in self.agent(namespace, agent_id, last)}
        found = self._live(
            namespace,
            agent_id,
            {key for key in keys if key.startswith(system_records.LABEL)},
            last,
            last,
        )
        return [
            LabelRow(
                one.key.removeprefix(system_records.LABEL),
                json.loads(one.value),
                one.version,
                one.commit_ts,
                one.committed_at_us,
            )
            for one in found
        ]

    def cursors(self, namespace, last):
        keys = {one.name[2] for one in self.agent(namespace, system_records.CURSORS, last)}
        found = self._live(namespace, system_records.CURSORS, keys, last, last)
        return [
            CursorRow(one.key, *json.loads(one.value), one.version, one.commit_ts, True)
            for one in found
        ]

    def lineage(self, namespace, agent_id, last, at=None):
        at = last if at is None else at
        life = self.life(namespace, agent_id, at)
        if not life.fork or life.begun > last:
            return ()
        fork, (parent, point) = ForkRow(agent_id, *life.fork, life.begun), life.fork
        return (fork, *self.lineage(namespace, parent, last, point))

    def forks(self, namespace, agent_id, last):
        parent = self._last_life(namespace, agent_id, last, last)
        lives = {
            agent: self.life(where, agent, last)
            for where, agent in self.lives
            if where == namespace
        }
        found = [
            ForkRow(agent, *life.fork, life.begun)
            for agent, life in lives.items()
            if life.fork
            and life.fork[0] == agent_id
            and life.begun <= last
            # Other generations of this name have their own forks.
            and self.life(namespace, agent_id, life.fork[1]) is parent
        ]
        return tuple(sorted(found, key=lambda fork: fork.forked_at))
