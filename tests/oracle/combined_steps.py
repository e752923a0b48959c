"""Random steps through the public SDK, each compared with the oracle.

A single transaction is applied to both sides, which must give the same result. A call that the SDK
composes of several reads and commits (merge, restore, revert, erase, effect) is checked by its
outcome: the oracle predicts what it must write, then adopts its commits from the log.
"""

import json
import string
from collections import Counter
from contextlib import closing
from datetime import timedelta
from random import Random

from msgspec import structs
from statehouse.models import Attached, Ownership
from statehouse_server.core import system_records
from statehouse_server.core.attributes import AttributesUpdate
from statehouse_server.core.errors import Reason
from statehouse_server.core.model import Action, Committed, Expectation

from statehouse import errors
from tests.oracle import combined_checks as checks
from tests.oracle import combined_idempotency, model_history, writing
from tests.oracle.combined_checks import check, require, texts_of
from tests.oracle.combined_notes import Notes
from tests.oracle.sdk_model import NAMESPACE, OWNERS, SdkModel, identity, value_of

AGENTS = ("a", "a/1", "ab", "b", "b/1", "b2", "c")
PERMITTED_AGENTS = ("b", "b/1", "b2")
"""The agents that the limited user may read, write and erase."""
KEYS = ("k", "k/1", "k/10", "m", "n/1")
COUNTER_KEY = "n/1"
PREFIXES = ("", "", "k", "k/1", "n/", "log/", "effects/")
TTL_S = 2 * 3600
LEASE_TTL_S = 24 * 3600
STEP_WEIGHTS = {
    "write": 30,
    "race": 6,
    "attach": 5,
    "touch": 3,
    "fork": 10,
    "remove": 4,
    "erase": 5,
    "merge": 12,
    "restore": 4,
    "revert": 4,
    "label": 3,
    "own": 3,
    "write_once": 6,
    "lease": 6,
    "claim": 1,
    "effect": 7,
    "watch": 3,
    "attempt_forbidden_access": 2,
    "set_rule": 3,
}
ERROR_BY_REASON = {
    Reason.AGENT_EXISTS: errors.AgentExistsError,
    Reason.AGENT_NOT_FOUND: errors.AgentNotFoundError,
    Reason.LABEL_NOT_FOUND: errors.LabelNotFoundError,
    Reason.NOT_A_NUMBER: errors.NotAnIntegerError,
}
REJECTED = object()


class Steps:
    """The state of one random history. The caller sets the clients `admin` and `limited`."""

    def __init__(self, random, node):
        self.node = node
        self.random = random
        # A separate generator, so that attributes do not change the steps of recorded seeds.
        self.attribute_random = Random(repr(random.getstate()))
        self.notes = Notes(repr(random.getstate()), PERMITTED_AGENTS)
        self.model = SdkModel()
        self.admin = self.limited = None
        self.trace = []
        self.counts = Counter()
        self.may_erase = True
        self.sent_after_erasure = set()
        """Erased texts that a request has carried since the last erasure. The log has them."""
        self.leases = {}  # (agent, name, the commit_ts that acquired it) -> the SDK's lease
        self.last_token = None

    def step(self):
        name = self.random.choices(list(STEP_WEIGHTS), STEP_WEIGHTS.values())[0]
        getattr(self, name)()
        agent = self.random.choice(AGENTS)
        self.read(agent, self.point(agent) if self.chance(0.6) else None)

    def log(self, *words):
        self.trace.append(f"after commit {self.model.commit_ts}: " + " ".join(map(str, words)))

    # -- Choices

    def chance(self, probability):
        return self.random.random() < probability

    def agent(self):
        """Picks an agent, usually an existing one."""
        existing = [agent for agent in AGENTS if self.model.exists(agent)]
        return self.random.choice(existing if existing and self.chance(0.93) else AGENTS)

    def key(self, agent):
        return self.random.choice([*KEYS, *KEYS, *self.model.state(agent, "log/")])

    def point(self, agent):
        last = self.model.commit_ts
        first = self.random.choice([1, self.model.generation(agent).first_commit_ts, last - 10])
        return self.random.randint(max(first, 1), last)

    def text(self):
        return "<" + "".join(self.random.choices(string.ascii_letters, k=24)) + ">"

    def client(self, *agents):
        """Picks a client: often the limited user, if it has the permissions."""
        return (
            self.limited if set(agents) <= {*PERMITTED_AGENTS} and self.chance(0.6) else self.admin
        )

    def visible(self, client):
        return PERMITTED_AGENTS if client is self.limited else AGENTS

    # -- Comparing with the oracle

    def attempt(self, call, required=(), allowed=()):
        """Returns the result of a call, or REJECTED.

        The call must raise one of the `required` errors, if any, and may raise an `allowed` one.
        """
        try:
            result = call()
        except errors.StatehouseError as error:
            kind = type(error.cause if type(error) is errors.TransactionAbortedError else error)
            if kind not in (*required, *allowed):
                raise
            self.counts[kind.__name__] += 1
            self.trace[-1] += f" -> {kind.__name__}"
            return REJECTED
        require(not required, f"the call returned {result!r}; expected an error of {required}")
        return result

    def trimmed(self, agent, at):
        """Returns the errors that retention may cause for a read at this point."""
        return [errors.TrimmedError] if self.model.may_be_trimmed(agent, at) else []

    def commit_system_record(self, call, agent, system_record, allowed=()):
        """Runs a call that commits one system record."""
        operation = writing.system_operation(system_record, agent=agent)
        reason = self.model.rejection(operation)
        result = self.attempt(call, [ERROR_BY_REASON[reason]] if reason else [], allowed)
        if result is not REJECTED:
            self.model.commit(operation)
            self.counts[type(system_record).__name__.lower()] += 1
        return result

    def adopt(self, has_ttl=lambda key: False):
        """Applies the commits that the oracle does not have yet; returns their operations."""
        adopted = []
        for event in self.admin.replay(start_ts=self.model.commit_ts + 1, everything=True):
            operations = [
                structs.replace(operation, ttl_us=int(has_ttl(operation.key)))
                for operation in map(checks.operation_of, event.operations)
            ]
            committed = self.model.commit(*operations)
            require(isinstance(committed, Committed), f"the oracle rejects {event}: {committed}")
            check("commit_ts", event.commit_ts, committed.commit_ts)
            check(
                f"versions of {event}",
                tuple(op.version for op in event.operations),
                committed.versions,
            )
            self.model.expiries |= {
                (op.agent_id, op.key, event.commit_ts)
                for op in event.operations
                if op.action == "expire"
            }
            adopted += operations
        return adopted

    def adopt_copies(self, target, source, at):
        """Adopts a commit that copies values, with their ttls; returns the written values."""
        operations = self.adopt(lambda key: bool(self.model.version_with_ttl(source, key, at)))
        for copy in operations:
            if copy.kind and not system_records.is_system_record(target, copy.key):
                original = self.model.attachment(source, copy.key, at)
                check(f"the attachment of the copy of {copy.key!r}", copy.attachment, original)
        check("written agents", {operation.agent_id for operation in operations} - {target}, set())
        return {
            op.key: value_of(op)
            for op in operations
            if not system_records.is_system_record(target, op.key)
        }

    def read(self, agent, at):
        key, prefix = self.key(agent), self.random.choice(PREFIXES)
        client, verified = self.client(agent), self.chance(0.5)
        checks.check_reads(client, self.model, agent, at, key, prefix, verified=verified)
        checks.check_attributes(client, self.model, agent, at, self.visible(client))

    def read_everything(self):
        model = self.model
        self.log("read everything")
        for agent in filter(model.generations, AGENTS):
            client, other = self.client(agent), self.agent()
            labels = model.labels(NAMESPACE, agent, model.commit_ts)
            for at in (None, self.point(agent), *(label.commit_ts for label in labels)):
                self.read(agent, at)
            checks.check_diff(self.client(agent, other), model, agent, self.point(agent), other)
            for key in KEYS:
                checks.check_history(client, model, agent, key, verified=self.chance(0.5))
            for prefix in ("", self.random.choice(PREFIXES[2:])):
                checks.check_replay(client, model, agent, prefix)
            checks.check_blame(client, model, agent)
            checks.check_explain(client, model, agent, self.key(agent))
            checks.check_system_records(client, model, agent, self.visible(client))
        checks.check_agents(self.admin, model, AGENTS)
        checks.check_agents(self.limited, model, PERMITTED_AGENTS)
        checks.check_log(self.admin, model)
        self.counts["erased notes"] += len(self.notes.check(self.admin))

    # -- Transactions

    def write(self, agent=None):
        agents = [agent or self.agent() for _ in range(self.random.choice([1, 1, 2, 4]))]
        tx = self.client(*agents).begin_transaction(**self.notes.next())
        operations = [self._add_operation(tx, agent) for agent in agents]
        if self.attribute_random.random() < 0.5:
            operations.append(self._add_attribute_update(tx, agents[0]))
        conditions = [self._add_condition(tx, agent) for agent in agents if self.chance(0.15)]
        self.log("transaction", *map(_describe, operations), *conditions)
        expected = self.model.commit(*operations, preconditions=conditions)
        if not isinstance(expected, Committed):
            error = (
                ERROR_BY_REASON[expected] if isinstance(expected, Reason) else errors.ConflictError
            )
            self.attempt(tx.commit, required=[error])
            return
        check("commit_ts", tx.commit(), expected.commit_ts)
        check("versions", tuple(tx.versions), expected.versions)
        results = [True if op.action == Action.CREATE else None for op in operations]
        for result in expected.results:
            results[result.index] = False if result.skipped else result.key or result.number
        check("results", list(tx.results), results)
        self.counts["transaction"] += 1

    def _add_operation(self, tx, agent):
        kind = self.random.choice(["write"] * 5 + ["delete", "append", "add", "create"])
        key = "log/" if kind == "append" else self.key(agent)
        ttl = TTL_S if self.chance(0.2) else None
        options = {"agent": agent, "ttl_us": int(bool(ttl))}
        if kind == "delete":
            tx.delete(agent, key)
            return writing.delete(key, agent=agent)
        if kind == "add":
            key = COUNTER_KEY if self.chance(0.9) else key
            tx.increment(agent, key, 3, ttl=ttl)
            return writing.add(key, 3, **options)
        value = {"shade": self.random.randrange(2), "text": self.text()}
        value = self.random.randrange(1000) if key == COUNTER_KEY else value
        attachment = checks.attachment_for(value, kind) if self.chance(0.4) else b""
        if key != COUNTER_KEY and kind != "append" and self.chance(0.06):
            value = {"padding": checks.PADDING} | value  # The text is in the second part.
            self.counts["large value"] += 1
        getattr(tx, kind)(agent, key, Attached(value, attachment), ttl=ttl)
        operation = getattr(writing, kind)(key, json.dumps(value).encode(), **options)
        return structs.replace(operation, attachment=attachment)

    def _add_attribute_update(self, tx, agent):
        random = self.attribute_random
        text = "<" + "".join(random.choices(string.ascii_letters, k=24)) + ">"
        status, sort_key = ("status", random.choice("xy")), random.randrange(5)
        if random.random() < 0.3:
            pairs = random.choice([(), (status, ("note", text))])
            tx.set_attributes(agent, dict(pairs), sort_key=sort_key)
            update = AttributesUpdate(set=pairs, sort_key=sort_key, replace=True)
        else:
            tx.update_attributes(agent, set=dict([status]), add={"note": text}, sort_key=sort_key)
            update = AttributesUpdate(set=(status,), add=(("note", text),), sort_key=sort_key)
        return writing.system_operation(update, agent=agent)

    def _add_condition(self, tx, agent):
        key, at = self.key(agent), self.point(agent)
        record = self.model.record(agent, key, self.random.choice([at, None]))
        option, expectation, number = self.random.choice(
            [
                ("version", Expectation.VERSION, record.version if record else 0),
                ("unchanged_since", Expectation.UNCHANGED_SINCE, at),
                ("absent", Expectation.ABSENT, 0),
            ]
        )
        tx.require(agent, key, **{option: True if option == "absent" else number})
        return writing.expect(key, expectation, number, agent=agent)

    def put(self, call, agent, key, required=(), allowed=()):
        """Runs `call(value)`, which writes one key."""
        value = self.text()
        self.log("put", agent, key, value)
        if self.attempt(lambda: call(value), required, allowed) is not REJECTED:
            self.model.commit(writing.write(key, json.dumps(value).encode(), agent=agent))

    def attach(self):
        model, agent = self.model, self.agent()
        key, client = self.key(agent), self.client(agent)
        record = client.get_state(agent, key)
        attachment = checks.attachment_for(record.value, model.commit_ts)
        self.log("attach", agent, key)
        attached = client.tooling.attach(agent, [(record, attachment)])
        check("attached keys", attached, [key] * (key in model.state(agent)))
        if attached:
            value, ttl_us = model.record(agent, key).value, int(model.has_ttl(agent, key))
            model.commit(writing.attach(key, value, attachment, agent=agent, ttl_us=ttl_us))
            self.counts["attach"] += 1

    def touch(self):
        model, agent = self.model, self.agent()
        self.log("touch", agent)
        expected = [key for key in KEYS if key in model.state(agent) and model.has_ttl(agent, key)]
        check("touched keys", self.client(agent).touch(agent, *KEYS), expected)
        self.counts["touch"] += bool(expected)

    def write_once(self):
        combined_idempotency.write_once(self, self.agent())

    def race(self):
        """A transaction reads, another step runs, and the transaction tries to commit."""
        model, agent, target = self.model, self.agent(), self.agent()
        key, prefix, is_scan = self.key(agent), self.random.choice(PREFIXES), self.chance(0.5)
        tx, snapshot_ts = self.client(agent, target).begin_transaction(), model.commit_ts

        def read_set():
            if is_scan:
                return checks.summaries(model.records(agent, prefix))
            record = model.record(agent, key)
            return record and (record.version, record.commit_ts)

        self.log("a transaction reads", agent, f"{prefix}*" if is_scan else key)
        before = read_set()
        if is_scan:
            check("scan in a transaction", checks.summaries(tx.scan_prefix(agent, prefix)), before)
        else:
            check("get in a transaction", tx.get(agent, key), model.state(agent).get(key))
        step = self.random.choice([self.write, self.write, self.erase, self.replace, self.restore])
        step(agent)
        may_conflict = any(
            version.name[2].startswith(prefix if is_scan else key)
            or version.name[2] in system_records.NEVER_TRIMMED
            for version in model.versions
            if version.commit_ts > snapshot_ts
        )

        def commit(value):
            tx.write(target, "m", value)
            tx.commit()

        conflict = [errors.ConflictError]
        self.put(commit, target, "m", conflict * (read_set() != before), conflict * may_conflict)

    # -- Forks, generations, labels, rules

    def fork(self, name=None):
        unused_names = [agent for agent in AGENTS if not self.model.exists(agent)]
        name = name or self.random.choice(
            unused_names if unused_names and self.chance(0.95) else AGENTS
        )
        parent = self.agent() if self.chance(0.8) else self.random.choice(AGENTS)
        at = self.point(parent) if self.chance(0.5) else self.model.commit_ts
        client = self.client(parent, name)
        self.log("fork", parent, "at", at, "as", name)
        fork, allowed = system_records.Fork(parent, at), self.trimmed(parent, at)
        self.commit_system_record(lambda: client.fork(parent, name, at), name, fork, allowed)

    def remove(self, agent=None):
        agent = agent or self.agent()
        self.log("remove", agent)
        self.commit_system_record(
            lambda: self.client(agent).remove_agent(agent), agent, system_records.Removal()
        )

    def replace(self, agent):
        self.remove(agent)
        self.fork(agent)

    def label(self):
        agent, name = self.agent(), self.random.choice("xy")
        client, at = self.client(agent), 0 if self.chance(0.2) else self.point(agent)
        self.log("label", agent, name, at or "deleted")
        self.commit_system_record(
            lambda: client.labels.set(agent, name, at) if at else client.labels.delete(agent, name),
            *(agent, system_records.Label(name, at), self.trimmed(agent, at) if at else ()),
        )

    def own(self):
        agent, name = self.agent(), self.random.choice(list(OWNERS))
        allows = self.random.choice([(), ("rollback",), ("merge", "partial rollback", "revert")])
        fields = name, (OWNERS[name] + "*",), allows, "advice"
        self.log("own", agent, fields)

        def declare():
            with self.client(agent).begin_transaction() as tx:
                tx.own(agent, Ownership(*fields))

        self.commit_system_record(declare, agent, system_records.Ownership(*fields))

    def owner_errors(self, operation, keys, target, source, at):
        """Returns the error that a copy of these keys from an agent's point must raise, if any."""
        return [
            errors.ManagedKeyError
            for ownership in self.model.ownerships(target) + self.model.ownerships(source, at)
            if operation not in ownership.allows
            and any(key.startswith(OWNERS[ownership.name]) for key in keys)
        ]

    def check_owned(self, keys, target, source, at):
        """Copied keys are still owned."""
        expected = {
            ownership.name
            for ownership in self.model.ownerships(source, at)
            if any(key.startswith(OWNERS[ownership.name]) for key in keys)
        }
        owners = {ownership.name for ownership in self.model.ownerships(target)}
        check("owners that were not copied", expected - owners, set())

    def set_rule(self):
        agents, keys = self.random.choice(["", "", "a", "b"]), self.random.choice(["", "", "k"])
        versions, max_age = self.random.choice([(1, 0), (1, 0), (2, 0), (0, 3600), (0, 0)])
        rule = system_records.Rule(agents, keys, versions, max_age * 10**6)
        self.log(rule)
        self.node.skip_log()
        kept = {"versions": versions, "max_age": timedelta(seconds=max_age)}
        try:
            self.admin.retention.set(agents=agents, keys=keys, partial_names=True, **kept)
        except errors.InvalidRequestError as error:
            require("keeps for ever" in str(error), f"a rule was refused: {error}")
            return
        self.model.commit(writing.system_operation(rule))
        self.wait_for_retention()

    def wait_for_retention(self):
        """Waits for a retention pass, so that later steps do not depend on its progress."""
        self.node.wait_for_log("Retention finished a pass")
        self.model.allow_trimming()

    # -- Restore, revert, merge

    def restore(self, agent=None):
        model, agent = self.model, agent or self.agent()
        at, prefix = self.point(agent), self.random.choice(PREFIXES)
        earlier, now = model.state(agent, prefix, at), model.state(agent, prefix)
        restorable = model.restorable(agent, prefix, at)
        different = [
            key
            for key in earlier | now
            if earlier.get(key) != now.get(key)
            or model.attachment(agent, key, at) != model.attachment(agent, key)
            or bool(model.version_with_ttl(agent, key, at))
            != bool(model.version_with_ttl(agent, key, model.commit_ts))
        ]
        expected = {key: restorable.get(key) for key in different if key in restorable | now}
        certain, possible = self._deleted_again(agent, at, earlier.keys() - restorable.keys())
        expected |= dict.fromkeys(certain)
        operation = "partial rollback" if prefix else "rollback"

        def errors_of(keys):
            found = [errors.InvalidRequestError for key in keys if model.is_erased(agent, key, at)]
            found += [errors.InvalidRequestError] * (prefix == "k/1" and "k/10" in keys)
            return found + self.owner_errors(operation, keys, agent, agent, at)

        required = errors_of(expected)
        self.log("restore", agent, "at", at, repr(prefix))
        client, allowed = self.client(agent), self.trimmed(agent, at) + errors_of(possible)
        result = self.attempt(lambda: client.rollback(agent, at, prefix=prefix), required, allowed)
        if result is not REJECTED:
            written = self._adopt_undo(agent, at)
            expected |= dict.fromkeys(possible & written.keys())
            self._check_copies("restore", written, expected)
            self.check_owned(expected, agent, agent, at)

    def revert(self):
        model = self.model
        writes = [
            v
            for v in model.versions
            if v.in_event and not system_records.is_system_record(*v.name[1:])
        ]
        if not writes:
            return
        chosen = self.random.choice(writes[-15:] if self.chance(0.7) else writes)
        agent, commit_ts = chosen.name[1], chosen.commit_ts
        keys = [v.name[2] for v in writes if (v.name[1], v.commit_ts) == (agent, commit_ts)]
        after = model.state(agent, at=commit_ts)
        expired = {k for k in keys if k not in after and model.has_expired(agent, k, commit_ts - 1)}
        keys = [key for key in keys if key not in expired]
        certain, possible = self._deleted_again(agent, commit_ts - 1, expired if keys else ())
        keys += sorted(certain)
        current = [model.record(agent, key) for key in keys]
        required = [errors.ConflictError for record in current if record.commit_ts != commit_ts]
        required += [errors.InvalidRequestError] * (not keys)
        if model.generation(agent).after > commit_ts:
            # A removal changes every key, whatever a fork of that name inherits later.
            required.append(errors.ConflictError)
        required += [
            errors.InvalidRequestError for k in keys if model.is_erased(agent, k, commit_ts - 1)
        ]
        required += self.owner_errors("revert", keys, agent, agent, commit_ts - 1)
        allowed = self.trimmed(agent, commit_ts - 1) + self.trimmed(agent, commit_ts)
        allowed += [errors.ConflictError] * bool(possible)
        self.log("revert", agent, commit_ts)
        client, before = self.client(agent), model.restorable(agent, "", commit_ts - 1)
        if self.attempt(lambda: client.revert(agent, commit_ts), required, allowed) is not REJECTED:
            written = self._adopt_undo(agent, commit_ts - 1)
            keys += possible & written.keys()
            self._check_copies("revert", written, {key: before.get(key) for key in keys})

    def _deleted_again(self, agent, at, expired):
        """The missing keys that an undo in a fork deletes certainly, and those that it may."""
        model = self.model
        missing = set(expired) - model.state(agent, "").keys()
        if not (missing and model.generation(agent).fork):
            return set(), set()
        answers = {key: model.base_ran_out(agent, key, (agent, at)) for key in missing}
        certain = {key for key in missing if answers[key] == {False}}
        self.counts["key to delete again"] += len(certain)
        return certain, {key for key in missing if len(answers[key]) > 1}

    def _adopt_undo(self, agent, at):
        written = self.adopt_copies(agent, agent, at)
        if written:
            self.model.undone[self.model.commit_ts] = at
        return written

    def _check_copies(self, subject, written, expected):
        check(f"the writes of the {subject}", written, expected)
        self.counts[subject] += bool(written)

    def merge(self):
        model = self.model
        existing = [agent for agent in AGENTS if model.exists(agent)]
        pairs = [(source, target) for source in existing for target in existing if source != target]
        related = [pair for pair in pairs if model.is_fork_of(*pair)]
        if not pairs:
            return
        source, target = self.random.choice(related if related and self.chance(0.9) else pairs)
        prefix, choice = self.random.choice(["", "", "k"]), self.random.choice(["source", "target"])
        self.log("merge", source, "into", target, repr(prefix), "choose", choice)

        def merge(**options):
            return self.admin.merge(source, target, prefix=prefix, partial_names=True, **options)

        # Only the plan says which keys the source changed.
        allowed = self.owner_errors("merge", OWNERS.values(), target, source, None)
        required = [] if (source, target) in related else [errors.UnrelatedAgentsError]
        plan = self.attempt(lambda: merge(dry_run=True), required, allowed)
        if plan is REJECTED:
            return
        planned = [change.key for change in (*plan.written, *plan.conflicts)]
        check("owned keys", self.owner_errors("merge", planned, target, source, None), [])
        self._check_merge_plan(plan, source, target, prefix)
        applied = [*plan.written, *(plan.conflicts if choice == "source" else ())]
        expected = {change.key: model.state(source).get(change.key) for change in applied}
        is_committed = merge(strategy=choice).commit_ts is not None
        self._check_copies("merge", self.adopt_copies(target, source, model.commit_ts), expected)
        self.check_owned(expected, target, source, None)
        if is_committed:
            model.note_merge(source, target, prefix)
        repeated = merge(dry_run=True)
        check("a repeated merge", (repeated.written, repeated.conflicts), ((), ()))

    def _check_merge_plan(self, plan, source, target, prefix):
        model = self.model
        theirs, ours = model.state(source, prefix), model.state(target, prefix)
        decisions = {change.key: "source" for change in plan.written}
        decisions |= {conflict.key: "conflict" for conflict in plan.conflicts}
        different = {key for key in theirs | ours if theirs.get(key) != ours.get(key)}
        reattached = {
            key
            for key in theirs.keys() - different
            if model.attachment(source, key) != model.attachment(target, key)
            or bool(model.version_with_ttl(source, key, model.commit_ts))
            != bool(model.version_with_ttl(target, key, model.commit_ts))
        }
        # The target's inherited ttl is no change of its own, so the source's delete still counts.
        expired = {key for key in decisions if True in self._endings(source, target, key)[1]}
        unexpected = decisions.keys() - different - reattached - expired
        check("merged keys that do not differ", unexpected, set())
        for key in sorted(different):
            values = theirs.get(key), ours.get(key)
            base_agent, base_ts = model.merge_base(source, key)
            base = model.state(base_agent, key, base_ts).get(key)
            allowed = self._allowed_decisions((source, target), key, values, base)
            if model.is_erased(source, key) or model.is_erased(base_agent, key, base_ts):
                # An erased value reads as absent in a base, and must not delete or replace another.
                allowed |= {"conflict"} | ({"target"} if values[0] is None else set())
            decision = decisions.get(key, "target")
            sides = f"source {values[0]}, target {values[1]}, base {base}"
            require(decision in allowed, f"merge of {key!r}: {decision}, not {allowed}; {sides}")
            self.counts[f"merged key: {decision}"] += 1

    def _endings(self, source, target, key):
        """For each side, the possible answers to whether an expiry leaves the key unchanged."""
        model, base = self.model, self.model.merge_base(source, key)
        is_copy = model.has_inherited(target, key, base)
        return (
            model.base_ran_out(source, key, base),
            model.base_ran_out(target, key, base) if is_copy else {False},
        )

    def _allowed_decisions(self, agents, key, values, base):
        endings = self._endings(*agents, key)
        self.counts["merged key that expired in the fork"] += endings[0] == {True}
        theirs, ours = [
            {has_ended or value == base for has_ended in ending}
            for value, ending in zip(values, endings, strict=True)
        ]
        allowed = {"target"} if True in theirs else set()
        if False in theirs:
            allowed |= {"source" if is_unchanged else "conflict" for is_unchanged in ours}
        if True in theirs and True in endings[1]:
            allowed.add("source")  # It may have changed only the attachment or the ttl.
        return allowed

    # -- Erasure

    def erase(self, agent=None):
        if not self.may_erase:
            return
        model, agent = self.model, agent or self.random.choice([self.agent(), *AGENTS])
        scope = self.random.choice(
            [{"key": self.key(agent)}] * 2 + [{"prefix": self.random.choice(PREFIXES[2:])}, {}]
        )
        erasure = system_records.Erasure(
            **scope, before=self.point(agent) if self.chance(0.25) else 0
        )
        options = {"before": erasure.before, "forks": self.chance(0.3), "everything": not scope}
        options["partial_names"] = erasure.prefix == "k/1"
        options["remove"] = not (scope or erasure.before) and self.chance(0.4)
        client = self.client(agent)
        self.log("erase", agent, scope, options, "as the limited user" * (client is self.limited))

        def erase(**overrides):
            return client.erase(agent, **scope, **options, **overrides)

        selected = [
            v for v in model.reachable(agent) if _is_selected(v, erasure, model.commit_ts + 1)
        ]
        is_absent = scope and not selected and not model.may_have_lost_key_names(agent)
        required = [errors.NotFoundError] if is_absent else []
        required = required if model.generations(agent) else [errors.AgentNotFoundError]
        is_trimmable = scope and all(identity(version) in model.trimmable for version in selected)
        plan = self.attempt(
            lambda: erase(dry_run=True), required, [errors.NotFoundError] * bool(is_trimmable)
        )
        if plan is REJECTED:
            self.attempt(erase, required or [errors.NotFoundError])
            return
        before = erasure.before or model.commit_ts + 1
        covered = {identity(v) for v in selected if v.kind and v.commit_ts < before}
        retained = covered - model.trimmable.keys()
        require(
            len(retained) <= plan.version_count <= len(covered),
            f"{plan.version_count} versions in the dry run; it covers {sorted(covered)}",
        )
        keys = {
            key.replace(system_records.ATTRIBUTES, system_records.ATTRIBUTES_ALIAS)
            for _, key, *_ in retained
        }
        check("keys missing from the dry run", keys - {*plan.keys}, set())
        result = erase(timeout=0)
        self.sent_after_erasure.clear()
        self._adopt_erasure(agent, erasure, result, options)
        self._check_remaining(agent, erasure, result, self.visible(client))
        check(
            "the forks of the dry run",
            [f.agent for f in plan.forks],
            [f.agent for f in result.forks],
        )
        self.counts["erasure"] += 1

    def _adopt_erasure(self, agent, erasure, result, options):
        model = self.model
        expected = []
        for name in [*(fork.agent for fork in result.forks), agent]:
            expected.append(writing.system_operation(erasure, agent=name))
            if options["remove"] and model.exists(name):
                expected.append(writing.system_operation(system_records.Removal(), agent=name))
        forks = {
            model.name_of(generation) for generation in model.descendants(agent) if options["forks"]
        }
        check("erased agents that are not forks", {f.agent for f in result.forks} - forks, set())
        check("the commits of the erasure", self.adopt(), expected)

    def _check_remaining(self, agent, erasure, result, visible):
        """Every relative that stores a value under the erased keys is reported, and no other."""
        model, generations = self.model, self.model.generations(agent)
        stored = [
            version
            for version in model.versions
            if version.kind and _is_selected(version, erasure, model.commit_ts + 1)
        ]
        inherited = {
            identity(version)
            for version in model.reachable(agent)
            if _is_selected(version, erasure, erasure.before or result.commit_ts)
        }
        relatives = {*generations, *model.descendants(agent)}
        relatives |= {
            generation for pair in model.merges if {*pair} & {*generations} for generation in pair
        }
        agents_with_copies = {
            version.name[1]
            for version in stored
            if identity(version) not in model.trimmable
            and (
                identity(version) in inherited
                or model.generation(version.name[1], version.commit_ts) in relatives
            )
        }
        reported = {copy.agent for copy in result.remaining}
        check(f"copies that {result} omits", agents_with_copies & {*visible} - reported, set())
        check("reported without a copy", reported - {version.name[1] for version in stored}, set())
        check("named without permission", reported - {*visible}, set())
        require(
            result.incomplete or agents_with_copies <= {*visible},
            f"{agents_with_copies} hold copies: {result}",
        )

    # -- Leases and effects

    def take(self, lease, agent, name):
        """Tries to acquire the lease; returns whether it succeeded."""
        required_errors = [errors.LeaseHeldError] if name in self.model.leases(agent) else []
        if self.attempt(lease.acquire, required_errors) is REJECTED:
            return False
        lease_record = system_records.Lease(name, "worker", LEASE_TTL_S * 10**6)
        self.model.commit(writing.system_operation(lease_record, agent=agent))
        require(not self.last_token or lease.token > self.last_token, f"token {lease.token}")
        self.last_token = lease.token
        self.counts["lease"] += 1
        return True

    def lease(self):
        model, action = self.model, self.random.choice(["take", "take", "use", "use", "end"])
        if action == "take" or not self.leases:
            agent, name = self.agent(), self.random.choice("pq")
            self.log("take lease", agent, name)
            lease = self.client(agent).lease(agent, name, LEASE_TTL_S, timeout=0, holder="worker")
            if self.take(lease, agent, name):
                self.leases[agent, name, model.commit_ts] = lease
            return
        (agent, name, acquired_at), lease = self.random.choice(list(self.leases.items()))
        self.log(action, "lease", agent, name, "of commit", acquired_at)
        if action == "end":
            required_errors = [] if name in model.leases(agent) else [errors.LeaseLostError]
            if (
                self.attempt(lambda: self.admin.leases.revoke(agent, name), required_errors)
                is not REJECTED
            ):
                model.commit(writing.system_operation(system_records.Lease(name), agent=agent))
            return

        def write(value):
            with self.admin.begin_transaction() as tx:
                tx.require(lease)
                tx.write(agent, "m", value)

        is_held = model.leases(agent).get(name) == acquired_at
        self.put(write, agent, "m", [] if is_held else [errors.LeaseLostError])

    def claim(self):
        agent, admin, required_errors = self.agent(), self.admin, [errors.StaleOwnerError]
        self.log("claim", agent)
        claim = self.client(agent).claim(agent, LEASE_TTL_S, holder="worker")
        self.take(claim, agent, "")
        self.put(lambda value: admin.put(agent, "k", value), agent, "k", required_errors)
        self.attempt(lambda: admin.remove_agent(agent), required_errors)
        self.put(lambda value: admin.put(agent, "inbox/1", value), agent, "inbox/1")
        self.put(lambda value: claim.client.put(claim.agent_id, "k", value), agent, "k")
        claim.release()
        self.model.commit(writing.system_operation(system_records.Lease(""), agent=agent))

    def effect(self):
        model, agent, name = self.model, self.agent(), self.random.choice(["charge", "mail"])
        unknown, times_out = self.random.choice([None, "retry"]), self.chance(0.25)
        client, result, calls = self.client(agent), self.text(), []
        self.log("effect", agent, name, f"{unknown=} {times_out=}", result)

        def action():
            calls.append(result)
            if times_out:
                raise TimeoutError
            return result

        def is_record(version):
            return version.name[2] == f"effects/run/{name}"

        own_versions = [version for version in model.versions if version.name[1] == agent]
        history = list(filter(is_record, own_versions + model.generation(agent).versions))
        records = [value_of(version) for version in history if version.kind]
        results = [record["result"] for record in records if record["state"] == "done"]
        # A removed fork's inherited records belong to its parent, but may still be found.
        reachable = list(filter(is_record, model.reachable(agent)))
        is_lost = any(v.erased or identity(v) in model.trimmable for v in reachable)
        try:
            outcome = client.effect(agent, "run", name, action, on_unknown=unknown)
        except (TimeoutError, errors.EffectUnknownError) as error:
            outcome = error
        self.adopt()
        self.trace[-1] += f" -> {outcome!r:.40}"
        if calls:
            check("calls of the action", len(calls), 1)
            require(not results, f"a finished effect ran again; its results: {results}")
            require(not any(version.erased for version in history), "a lost effect ran again")
            require(unknown or not records, "an interrupted effect ran again")
            require(isinstance(outcome, TimeoutError) if times_out else outcome == result, outcome)
            self.counts["effect"] += 1
        elif isinstance(outcome, errors.EffectUnknownError):
            is_unknown = is_lost or (reachable and not results and not unknown)
            require(is_unknown, f"{outcome!r}; its records: {records}")
            if self.chance(0.5):
                self.log("end the effect")
                client.effects.resolve(agent, outcome.effect, result=result)
                self.adopt()
                check("the settled effect", client.effect(agent, "run", name, action), result)
        else:
            known_texts = texts_of(reachable)
            require(outcome[1:-1] in known_texts, f"the result {outcome} is in none of its records")
            self.counts["effect from its record"] += 1

    # -- Watchers and permissions

    def watch(self):
        """A watcher that is already waiting receives the next commits."""
        model, agent = self.model, self.agent()
        self.put(lambda value: self.admin.put(agent, "k", value), agent, "k")
        prefix, first = self.random.choice(["", "k"]), model.commit_ts
        self.log("watch", agent, repr(prefix))
        with closing(self.client(agent).watch(agent, prefix=prefix, after=first - 1)) as watcher:
            check("the first event", next(watcher).commit_ts, first)
            step = self.random.choice([self.write, self.erase, self.erase, self.remove])
            step(self.random.choice([agent, (model.generation(agent).fork or [agent])[0]]))
            self.put(lambda value: self.admin.put(agent, "k", value), agent, "k")
            events = []
            while not events or events[-1].commit_ts < model.commit_ts:
                events.append(next(watcher))
        expected = [
            event
            for at in range(first + 1, model.commit_ts + 1)
            for event in model_history.events(model, at, NAMESPACE, agent, at, prefix=prefix)
        ]
        if (removed_at := model.generation(agent).after) > first:
            # A removed agent inherits nothing, so later erasures in ancestors may be omitted.
            optional = range(removed_at + 1, model.commit_ts)
            events = [event for event in events if event.commit_ts not in optional]
            expected = [event for event in expected if event[0] not in optional]
        checks.check_events(f"watch of {agent!r}", model, events, expected)
        self.counts["watch"] += 1

    def attempt_forbidden_access(self):
        """The limited user neither reads nor changes any other agent, not even through a fork."""
        user, own_agent = self.limited, self.random.choice(PERMITTED_AGENTS)
        other = self.random.choice([agent for agent in AGENTS if agent not in PERMITTED_AGENTS])
        at = self.point(other)
        calls = {
            "get": lambda: user.get_state(other, "k", at=at),
            "history": lambda: list(user.history(other, "k")),
            "replay": lambda: list(user.replay(other)),
            "replay all": lambda: list(user.replay()),
            "diff": lambda: user.diff(own_agent, other=other),
            "put": lambda: user.put(other, "k", 1),
            "fork from": lambda: user.fork(other, own_agent, at),
            "fork to": lambda: user.fork(own_agent, other),
            "merge": lambda: user.merge(other, own_agent),
            "remove": lambda: user.remove_agent(other),
            "erase": lambda: user.erase(other, everything=True),
            "touch": lambda: user.touch(other, "k"),
            "dry run": lambda: user.erase(other, everything=True, dry_run=True),
        }
        for name in self.random.sample(list(calls), 3):
            self.log("as the limited user:", name, other, own_agent)
            self.attempt(calls[name], [errors.PermissionDeniedError])


def _is_selected(version, erasure, before):
    return version.is_selected(erasure.key, erasure.prefix, before)


def _describe(operation):
    action = Action(operation.action).name.lower() if operation.kind else "delete"
    ttl = " with a ttl" if operation.ttl_us else ""
    value = checks.abridged(operation.value.decode())
    return f"[{action} {operation.agent_id} {operation.key} {value}{ttl}]"
