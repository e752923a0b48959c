"""Says why a mark may not be set now."""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse_server.core import limits, system_records
from statehouse_server.core.apply.preconditions import future, holder_of, invalid, lease_lost
from statehouse_server.core.apply.retention.pins import merged_agent, points_of
from statehouse_server.core.codec import record_value
from statehouse_server.core.errors import Reason
from statehouse_server.core.feature_levels import (
    GENERATION_LEVEL,
    KEPT_ROLE_LEVEL,
    OWN_COMMIT_LEVEL,
)
from statehouse_server.core.keys import agent_key, escaped, last_name, terminated
from statehouse_server.core.model import Kind, Rejected
from statehouse_server.core.system_records import (
    OWN_COMMIT,
    PREFIX,
    Cursor,
    Erasure,
    Fork,
    Label,
    Lease,
    Removal,
    Rule,
    access,
    decode_system_record,
    is_system_record,
)
from statehouse_server.core.system_records.access import AccessRecord, Role, User

if TYPE_CHECKING:
    from statehouse_server.core.apply.agents import Agents
    from statehouse_server.core.apply.commits import Commits
    from statehouse_server.core.model import Operation, Transaction

_NAMED_MAX = 5
"""Users that a refusal names."""


def check_system_records(transaction: Transaction, commits: Commits) -> Rejected | None:
    """Refuses marks that may not be set now; None: all may."""
    last, agents = commits.commit_ts, commits.agents
    exists: dict[tuple[str, str, str], bool] = {}
    for operation in transaction.operations:
        if not is_system_record(operation.agent_id, operation.key):
            continue
        name = (operation.namespace, operation.agent_id, operation.key)
        mark = decode_system_record(*name[1:], operation.kind, operation.value)
        refused = None
        if isinstance(mark, Fork):
            refused = _fork_refusal(operation, mark, commits)
        elif isinstance(mark, Cursor):
            if mark.through > last:
                refused = future(f"cursor {mark.name!r} is set to commit_ts {mark.through}", last)
        elif isinstance(mark, Removal):
            if agents.facts(agent_key(operation.namespace, operation.agent_id)) is None:
                refused = _nobody(operation, "remove")
        elif isinstance(mark, Erasure):
            if agents.life(agent_key(operation.namespace, operation.agent_id)) is None:
                refused = _nobody(operation, "erase anything of")
            elif mark.before > last:
                refused = future(f"the erasure ends before commit_ts {mark.before}", last)
        elif isinstance(mark, Rule):
            refused = _rule_refusal(mark, commits)
        elif isinstance(mark, AccessRecord):
            refused = _access_refusal(mark, commits)
        elif isinstance(mark, Lease):
            refused = _lease_refusal(operation, mark, exists.get(name), commits)
        elif mark.commit_ts > last and not (
            mark.commit_ts == OWN_COMMIT and commits.level >= OWN_COMMIT_LEVEL
        ):
            what = f"label {mark.name!r} of agent {operation.agent_id!r} names commit_ts"
            refused = future(f"{what} {mark.commit_ts}", last)
        elif mark.commit_ts and not _is_begun(operation, transaction, agents):
            # Release 0.1.0 took such labels.
            refused = _unknown_agent(operation, mark) if commits.level >= 2 else None
        elif mark.commit_ts == 0 and not exists.get(name, _is_there(operation, commits)):
            refused = _no_label(operation, mark)
        if refused is None and isinstance(mark, Fork | Label):
            refused = _trimmed_refusal(operation, mark, commits)
        if refused is not None:
            return refused
        exists[name] = operation.kind != Kind.TOMBSTONE
    return None


def _fork_refusal(operation: Operation, fork: Fork, commits: Commits) -> Rejected | None:
    last, agents = commits.commit_ts, commits.agents
    namespace, agent_id = operation.namespace, operation.agent_id
    if agents.facts(agent_key(namespace, agent_id)) is not None:
        return Rejected(
            Reason.AGENT_EXISTS.value,
            f"agent {agent_id!r} of namespace {namespace!r} exists, so it cannot begin as "
            f"a fork of {fork.parent_id!r}; give the fork another name, or remove that agent",
        )
    if fork.commit_ts > last:
        what = f"the fork {agent_id!r} of agent {fork.parent_id!r} begins at commit_ts"
        return future(f"{what} {fork.commit_ts}", last)
    parent = agent_key(namespace, fork.parent_id)
    life = agents.generation_at(parent, fork.commit_ts)
    if life is None:
        return _no_agent(namespace, fork, "did not exist then; check its name and namespace")
    ancestry = agents.ancestors(parent, life)
    if ancestry:
        # A fork begins where an ancestor had been written to, so all began with the first of them.
        first, point, _ = ancestry[-1]
        life = agents.generation_at(first, point) or life
    if life.first_commit_ts > fork.commit_ts:
        return _no_agent(
            namespace, fork, f"begins at commit_ts {life.first_commit_ts}; fork it there or later"
        )
    reused_at = max([ancestor.since for ancestor in ancestry], default=0)
    if reused_at > fork.commit_ts and commits.level >= GENERATION_LEVEL:
        # At that point the ancestor's name belonged to another agent, which the fork must not see.
        return _no_agent(
            namespace,
            fork,
            f"descends from a name that was reused after commit_ts {reused_at}; fork it there or "
            "later",
        )
    if len(ancestry) >= limits.FORK_DEPTH_MAX:
        return Rejected(
            Reason.TOO_LARGE.value,
            f"agent {fork.parent_id!r} is a fork of forks, {len(ancestry)} deep, and "
            f"fork_depth_max = {limits.FORK_DEPTH_MAX}; fork one of its ancestors, or copy it",
        )
    return None


def _is_begun(label: Operation, transaction: Transaction, agents: Agents) -> bool:
    """Whether the agent of a label was written to, by this transaction at the latest."""
    names = label.namespace, label.agent_id
    return agents.facts(agent_key(*names)) is not None or any(
        (one.namespace, one.agent_id) == names and one.key[:1] != PREFIX
        for one in transaction.operations
    )


def _lease_refusal(
    operation: Operation, lease: Lease, exists: bool | None, commits: Commits
) -> Rejected | None:
    """exists: as earlier operations of the transaction left it; None: they did not touch it."""
    holder = holder_of(operation.namespace, operation.agent_id, operation.key, commits)
    if exists is None:
        exists = bool(holder)
    if not lease.ttl_us:
        return None if exists else lease_lost(operation, commits)
    if not exists:
        return None
    what = f"the {system_records.display_name(operation.agent_id, operation.key)}"
    return Rejected(
        Reason.LEASE_HELD.value,
        f"{what} of agent {operation.agent_id!r} is held by {holder or 'this transaction'}; wait "
        "until it ends",
    )


def _rule_refusal(rule: Rule, commits: Commits) -> Rejected | None:
    if rule.deleted or commits.rules < limits.RETENTION_RULES_MAX:
        return None
    return Rejected(
        Reason.TOO_LARGE.value,
        f"there are {commits.rules} rules of retention, and retention_rules_max = "
        f"{limits.RETENTION_RULES_MAX}; delete some, or let one be for more agents",
    )


def access_after(mark: AccessRecord, commits: Commits) -> tuple[int, int, int]:
    """What `Head.access` is once the next commit has set a user or a role."""
    _, admins, lasting = commits.access
    if isinstance(mark, User):
        before = _stored_user(mark.name, commits)
        admins += mark.is_admin - before.is_admin
        lasting += mark.is_lasting_admin - before.is_lasting_admin
    return commits.commit_ts + 1, admins, lasting


def _access_refusal(mark: AccessRecord, commits: Commits) -> Rejected | None:
    """Refuses unknown roles, and what would lock everybody out."""
    _, admins, lasting = access_after(mark, commits)
    if not admins and not commits.access[1]:
        return invalid(
            f"there is no admin yet, who could change it later; first make one: give a user the "
            f"role {access.ADMIN!r}"
        )
    if not admins:
        return invalid("the last admin cannot go; first make another user an admin")
    if commits.access[2] and not lasting:
        return invalid(
            "no admin would be left with a token that lasts; first make one without an end, for "
            "this admin or another one"
        )
    for role in mark.roles if isinstance(mark, User) else ():
        if role not in access.BUILT_IN and not _is_there(access.operation_of(Role(role)), commits):
            return invalid(f"there is no role {role!r} to give to anybody; make it first")
    if isinstance(mark, Role) and mark.deleted and commits.level >= KEPT_ROLE_LEVEL:
        users = _users_with(mark.name, commits)
        if users:
            whose = ", ".join(users[:_NAMED_MAX]) + (" and others" if users[_NAMED_MAX:] else "")
            return invalid(f"role {mark.name!r} is that of {whose}; give them others first")
    return None


def _users_with(role: str, commits: Commits) -> list[str]:
    agent = agent_key(access.NAMESPACE, access.AGENT)
    users = agent + escaped(access.USERS)
    names = sorted(last_name(key, len(users)) for key in commits.live(users))
    return [name for name in names if role in _stored_user(name, commits).roles]


def _stored_user(name: str, commits: Commits) -> User:
    """A user as it is; one without roles if there is none."""
    agent = agent_key(access.NAMESPACE, access.AGENT)
    key = agent + terminated(access.USERS + name)
    latest = commits.latest_of(agent, key)
    if latest is None or latest[2] == Kind.TOMBSTONE:
        return User(name)
    value = record_value(commits.records.row(key, latest[1], latest[0]))
    mark = access.decode_system_record(access.USERS + name, latest[2], value)
    return mark if isinstance(mark, User) else User(name)


def _trimmed_refusal(operation: Operation, mark: Fork | Label, commits: Commits) -> Rejected | None:
    """Refuses to name a point whose state is no longer complete."""
    if not mark.commit_ts or (isinstance(mark, Label) and merged_agent(mark.name) is not None):
        return None
    agent = agent_key(operation.namespace, operation.agent_id)
    earliest = commits.pins.first_whole(points_of(commits.agents, agent, mark, commits.level))
    if not earliest:
        return None
    agent_id = mark.parent_id if isinstance(mark, Fork) else operation.agent_id
    return Rejected(
        Reason.TRIMMED.value,
        f"the state of agent {agent_id!r} at commit_ts {mark.commit_ts} is no longer kept; name "
        f"commit_ts {earliest} or a later one",
        earliest=earliest,
    )


def _is_there(operation: Operation, commits: Commits) -> bool:
    agent = agent_key(operation.namespace, operation.agent_id)
    latest = commits.latest_of(agent, agent + terminated(operation.key))
    return latest is not None and latest[2] != Kind.TOMBSTONE


def _no_label(operation: Operation, label: Label) -> Rejected:
    return Rejected(
        Reason.LABEL_NOT_FOUND.value,
        f"agent {operation.agent_id!r} of namespace {operation.namespace!r} has no label "
        f"{label.name!r} to delete; list its labels",
    )


def _nobody(operation: Operation, purpose: str) -> Rejected:
    return Rejected(
        Reason.AGENT_NOT_FOUND.value,
        f"namespace {operation.namespace!r} has no agent {operation.agent_id!r} to {purpose}; "
        "list its agents",
    )


def _unknown_agent(operation: Operation, label: Label) -> Rejected:
    return Rejected(
        Reason.AGENT_NOT_FOUND.value,
        f"agent {operation.agent_id!r} of namespace {operation.namespace!r} was never written to, "
        f"so it has no point to call {label.name!r}; check its name and namespace",
    )


def _no_agent(namespace: str, fork: Fork, what: str) -> Rejected:
    return Rejected(
        Reason.AGENT_NOT_FOUND.value,
        f"agent {fork.parent_id!r} of namespace {namespace!r} cannot be forked at commit_ts "
        f"{fork.commit_ts}: it {what}",
    )
