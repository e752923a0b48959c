"""Extends the oracle with what a client sees beyond the engine: ttls, leases, retention, merges."""

import json
from itertools import chain

from statehouse_server.core import system_records
from statehouse_server.core.model import Action, Committed, Kind

from tests.oracle.model import Model
from tests.oracle.model_rejections import rejection
from tests.oracle.writing import transaction

NAMESPACE = "default"
OWNERS = {"log": "log/", "pair": "k/1"}
"""The names of the declarations, and the key prefixes that they own."""


def value_of(record):
    """The decoded value of a record or version; None if it holds none."""
    return json.loads(record.value) if record and record.kind == Kind.JSON else None


def identity(version):
    """An identifier shared by a version and the copies that forks inherit."""
    return (*version.name[1:], version.commit_ts, version.version)


def is_deletion(version):
    return not (version.kind or version.erased)


class SdkModel(Model):
    """One namespace. Time passes in days: values expire and history is trimmed between days."""

    def __init__(self):
        super().__init__()
        self.with_ttl = set()  # (agent, key, commit_ts) of the writes that had a ttl
        self.expiries = set()  # (agent, key, commit_ts) of the deletes that a ttl made
        self.undone = {}  # the commit_ts of a rollback or a revert -> the point that it restored
        self.increments = set()  # the identities of the versions that increments made
        self.written = {}  # identity -> the value, even if it was erased since
        self.highest_undone = 0  # a point-in-time restore does not lower the highest version
        self.horizon = 0  # the last commit of the previous day
        self.day = 0
        self.aged_through = 0  # a value with a ttl that ended by this commit has expired
        self.trimmable = {}  # identity -> the commit_ts that replaced or removed the version
        self.freeable = {}  # agent -> the last removal before which its keys may be freed
        self.idempotency_keys = {}  # (user, key) -> the write that used it
        self.merges = []  # (source generation, target generation)
        self.merged = {}  # source generation -> [(prefix, the commit_ts that was merged)]

    def highest_version(self):
        return max(super().highest_version(), self.highest_undone)

    # -- Writing

    def commit(self, *operations, preconditions=()):
        """Returns `Committed`, a tuple of conflicts, or the `Reason` for a rejection."""
        txn = transaction(*operations, sequence=1, preconditions=preconditions)
        first = len(self.versions)
        names = {(operation.agent_id, operation.key) for operation in operations}
        expiring = {name for name in names if self.has_ttl(*name)}
        result = rejection(self, txn) or self._commit(txn, 0)
        if isinstance(result, Committed):
            self._track_ttls(operations, result, expiring)
            for version in self.versions[first:]:
                self._track_change(version)
        return result

    def rejection(self, *operations):
        """The `Reason` why these operations would be rejected; None if they would commit."""
        return rejection(self, transaction(*operations, sequence=1))

    def _track_ttls(self, operations, committed, expiring):
        """`expiring` has the agent and key of each value that had a ttl before the commit."""
        results = {result.index: result for result in committed.results}
        for position, operation in enumerate(operations):
            result = results.get(position)
            if not (result and result.skipped):
                name = operation.agent_id, (result and result.key) or operation.key
                if operation.action == Action.ADD:
                    self.increments.add((*name, self.commit_ts, committed.versions[position]))
                if operation.ttl_us or (operation.action == Action.ADD and name in expiring):
                    expiring.add(name)
                    self.with_ttl.add((*name, self.commit_ts))
                else:
                    expiring.discard(name)
                    self.with_ttl.discard((*name, self.commit_ts))

    def _track_change(self, version):
        namespace, agent, key = version.name
        is_value = namespace == NAMESPACE and not system_records.is_system_record(agent, key)
        if is_value or key == system_records.ATTRIBUTES:
            self.written[identity(version)] = value_of(version)

    # -- Reading

    def generation(self, agent, at=None):
        return self.generation_at(NAMESPACE, agent, self.commit_ts if at is None else at)

    def generations(self, agent):
        return [
            generation
            for generation in self.generations_by_agent.get((NAMESPACE, agent), [])
            if generation.first_commit_ts
        ]

    def exists(self, agent):
        return self.agent_exists(NAMESPACE, agent)

    def record(self, agent, key, at=None):
        at = self.commit_ts if at is None else at
        return self.get((NAMESPACE, agent, key), at, self.commit_ts)

    def records(self, agent, prefix="", at=None):
        at = self.commit_ts if at is None else at
        return self.scan(NAMESPACE, agent, prefix, at, self.commit_ts)

    def state(self, agent, prefix="", at=None):
        return {record.key: value_of(record) for record in self.records(agent, prefix, at)}

    def attachment(self, agent, key, at=None):
        at = self.commit_ts if at is None else at
        versions = self.of((NAMESPACE, agent, key), at, self.commit_ts)
        return versions[-1].attachment if versions else b""

    def is_erased(self, agent, key, at=None):
        record = self.record(agent, key, at)
        return bool(record and record.erased)

    def ancestry(self, generation):
        """The generation itself, then those that it descends from."""
        return (
            [generation, *self.ancestry(self.generation(*generation.fork))]
            if generation.fork
            else [generation]
        )

    def descendants(self, agent):
        """The generations that descend from any generation of a name."""
        own = set(self.generations(agent))
        generations = chain.from_iterable(self.generations_by_agent.values())
        return [
            generation
            for generation in generations
            if not own.isdisjoint(self.ancestry(generation)[1:])
        ]

    def name_of(self, generation):
        return next(
            name[1]
            for name, generations in self.generations_by_agent.items()
            if generation in generations
        )

    def reachable(self, agent):
        """The versions that any generation of a name wrote or inherited."""
        return list(
            chain.from_iterable(generation.versions for generation in self.generations(agent))
        )

    def leases(self, agent):
        """The commit_ts at which each held lease was taken, by name. Forks inherit none."""
        generation = self.generation(agent)
        latest = {
            version.name[2].removeprefix(system_records.LEASE): version
            for version in generation.versions
            if version.name[2].startswith(system_records.LEASE)
            and version.commit_ts >= generation.first_commit_ts
        }
        return {name: version.commit_ts for name, version in latest.items() if version.kind}

    def ownerships(self, agent, at=None):
        """The declarations of owned keys, in order of their names."""
        records = [self.record(agent, system_records.OWNER + name, at) for name in OWNERS]
        return [
            system_records.ownership_of(record.key, record.kind, record.value)
            for record in records
            if record and record.kind
        ]

    def has_ttl(self, agent, key):
        """Whether a value has a ttl, which it may have inherited."""
        record = self.record(agent, key)
        return bool(record and record.kind and self.version_with_ttl(agent, key, self.commit_ts))

    def version_with_ttl(self, agent, key, at):
        """The version that gave this value a ttl, in the agent or an ancestor; None without."""
        for version in reversed(self.generation(agent, at).versions):
            if version.name[2] == key and version.commit_ts <= at:
                if (version.name[1], key, version.commit_ts) in self.with_ttl:
                    return version
                if not version.is_attach:
                    break
        return None

    def has_expired(self, agent, key, at):
        """Whether this value had a ttl, and the agent lost it before today."""
        written = key in self.state(agent, key, at) and self.version_with_ttl(agent, key, at)
        if not written:
            return False
        generation = self.generation(agent, at)
        ends = [v.commit_ts for v in generation.versions if v.name[2] == key and not v.is_attach]
        ends += [
            version.commit_ts
            for version in self.versions
            if version.name[1:] == (agent, system_records.REMOVED)
            and version.commit_ts > generation.after
        ]
        return any(written.commit_ts < end <= self.aged_through for end in ends)

    def base_ran_out(self, agent, key, base):
        """The possible answers to whether an agent lacks a key only because the base's ttl ended.

        `base` is an agent and a point. A count on its value is that value too.
        """
        value = self.state(base[0], key, base[1]).get(key)
        if value is None or not self.version_with_ttl(base[0], key, base[1]):
            return {False}
        if key in self.state(agent, key):
            return {False}
        answers, at = set(), self.commit_ts
        # A deletion that undoes something stands for whatever the key was at the restored point.
        while (versions := self._versions_at(agent, key, at)) and is_deletion(versions[-1]):
            deletion = versions[-1]
            if at < self.commit_ts and self._may_be_unknown(deletion):
                answers |= {True, False}
            if (deletion.name[1], key, deletion.commit_ts) in self.expiries:
                versions.pop()
                break
            if deletion.commit_ts not in self.undone:
                return answers | {False}
            at = self.undone[deletion.commit_ts]
        else:
            if at == self.commit_ts:
                return {False}  # It was erased.
        for version in reversed(versions):
            if self._may_be_unknown(version):
                answers |= {True, False}
            if value_of(version) == value:
                return answers | {True}
            if not (version.is_attach or identity(version) in self.increments):
                break
        return answers | {False}

    def _versions_at(self, agent, key, at):
        versions = self.generation(agent, at).versions
        return [v for v in versions if v.name[2] == key and v.commit_ts <= at]

    def _may_be_unknown(self, version):
        return identity(version) in self.trimmable

    def has_inherited(self, agent, key, base):
        """Whether an agent is a fork that began after the base's version of a key was written."""
        generation, record = self.generation(agent), self.record(base[0], key, base[1])
        return bool(generation.fork and record) and record.commit_ts < generation.first_commit_ts

    def restorable(self, agent, prefix, at):
        """The state at a point, without the values that have expired since."""
        state = self.state(agent, prefix, at)
        return {key: state[key] for key in state if not self.has_expired(agent, key, at)}

    # -- Retention

    def rules(self):
        """The active retention rules, in order of precedence."""
        latest = {v.name[2]: v for v in self.versions if v.name[1] == system_records.RULES}
        rules = [
            system_records.rule_of(key, version.kind, version.value)
            for key, version in latest.items()
            if version.kind
        ]
        return sorted(rules, key=lambda rule: (-len(rule.agent_prefix), -len(rule.key_prefix)))

    def allow_trimming(self):
        """Records the versions that retention may trim; `horizon` is the commit_ts of a day ago."""
        rules = self.rules()
        for (namespace, agent), generations in self.generations_by_agent.items():
            if namespace != NAMESPACE or agent == system_records.RULES:
                continue
            for generation, successor in zip(generations, [*generations[1:], None], strict=True):
                removed_at = successor.after if successor else 0
                catch_all = next((rule for rule in rules if rule.applies_to(agent, "")), None)
                if 0 < removed_at <= self.horizon and catch_all and not catch_all.keeps_all:
                    self.freeable[agent] = max(removed_at, self.freeable.get(agent, 0))
                own_versions = [
                    version
                    for version in generation.versions
                    if version.commit_ts >= generation.first_commit_ts
                ]
                for version in own_versions:
                    rule = next(
                        (rule for rule in rules if rule.applies_to(*version.name[1:])), None
                    )
                    if (
                        rule
                        and not rule.keeps_all
                        and version.name[2] not in system_records.NEVER_TRIMMED
                    ):
                        self._allow_trimming(version, own_versions, rule, removed_at)

    def _allow_trimming(self, version, own_versions, rule, removed_at):
        later = [v for v in own_versions if v.name == version.name and v.version > version.version]
        ended_at = later[0].commit_ts if later else removed_at
        if 0 < ended_at <= self.horizon and (removed_at or len(later) >= rule.versions):
            self.trimmable[identity(version)] = ended_at

    def may_be_trimmed(self, agent, at):
        """Whether a read of the agent at this point may raise TrimmedError."""
        generation = self.generation(agent, at)
        labels = self.labels(NAMESPACE, agent, self.commit_ts)
        # A merge label refers to a commit of the merge's source, not of this agent.
        own_labels = [label for label in labels if not label.name.startswith("merged")]
        if any(
            label.commit_ts == at and label.set_at >= self.generation(agent).first_commit_ts
            for label in own_labels
        ):
            return False
        # The engine keeps one trim watermark per agent name, not per key.
        ancestors = {self.name_of(ancestor) for ancestor in self.ancestry(generation)[1:]}
        # A fork that was removed before the horizon no longer pins its inherited versions.
        is_released = at < self.horizon and self.generation(agent, self.horizon) is not generation
        ends = [(name, end) for (name, *_), end in self.trimmable.items()]
        return any(
            (name in ancestors and is_released) or (name in {agent, *ancestors} and at < end)
            for name, end in [*ends, *self.freeable.items()]
        )

    def may_have_lost_key_names(self, agent):
        """Whether retention may have freed keys that a generation of this name had."""
        return any(
            self.name_of(ancestor) in self.freeable
            for generation in self.generations(agent)
            for ancestor in self.ancestry(generation)
        )

    # -- Merges

    def is_fork_of(self, source, target):
        fork = self.generation(source).fork
        return bool(fork) and self.generation(*fork) is self.generation(target)

    def merge_base(self, source, key):
        """The agent and the point whose value of a key the source's parent last saw."""
        generation = self.generation(source)
        points = [at for prefix, at in self.merged.get(generation, []) if key.startswith(prefix)]
        return (source, points[-1]) if points else generation.fork

    def note_merge(self, source, target, prefix):
        """Records that the last commit merged the source's changes into the target."""
        self.merges.append((self.generation(source), self.generation(target)))
        self.merged.setdefault(self.generation(source), []).append((prefix, self.commit_ts - 1))
