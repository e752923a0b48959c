"""Repeats the later changes of access and of retention rules that protect data.

A change of a rule is repeated only if no key then keeps less, because the restore may be meant to
undo what that rule has trimmed. revocations.py does the same for access.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import product
from typing import Final

from msgspec import structs
from statehouse._shared.backup.erasure_export import ErasureExport, PolicyChange
from statehouse._shared.backup.erasure_log import covered_through, with_policy_changes

from statehouse_server.core import access, system_records
from statehouse_server.core.access import AccessRecord
from statehouse_server.core.apply.retention.policy import by_precedence, rule_for
from statehouse_server.core.feature_levels import WHOLE_NAMES_LEVEL
from statehouse_server.core.model import Kind, Rejected
from statehouse_server.core.system_records import Rule
from statehouse_server.recovery.commits import commit_system_record
from statehouse_server.recovery.errors import RecoveryError
from statehouse_server.recovery.revocations import repeat_revocations
from statehouse_server.storage.state_store import StateStore

_UNUSED_CHARACTER: Final = "\U0010ffff"

_Scope = tuple[str, str]
"""The agent prefix and the key prefix of a rule."""


@dataclass(frozen=True, slots=True)
class LaterPolicy:
    """What an erasure log says of access and retention after the end of a copy."""

    access: Sequence[AccessRecord]
    rules: Sequence[tuple[str, Rule]]
    """Each with its namespace. Like `access`, oldest first."""
    is_complete: bool
    """False without a log, or if it has later commits without their policy changes."""


@dataclass(frozen=True, slots=True)
class RepeatedPolicy:
    """The result of repeating a `LaterPolicy`."""

    is_complete: bool
    access_count: int
    """The users, roles and revocations that were changed."""
    rules: Sequence[tuple[str, Rule]]
    """The rules that were set or deleted, each with its namespace."""
    trimming_rules: Sequence[tuple[str, Rule]]
    """The changes that were left out."""


def later_policy(
    exports: Sequence[ErasureExport], cluster_id: str, epoch: int, commit_ts: int
) -> LaterPolicy:
    """Read the changes after a copy's last commit from its `related_exports`."""
    complete = with_policy_changes(exports)
    is_complete = bool(complete) and all(
        covered_through(complete, last.cluster_id, commit_ts if last.epoch == epoch else 0)
        >= last.through
        for last in {export.cluster_id: export for export in exports}.values()
        if last.cluster_id == cluster_id or last.epoch > epoch
    )
    # A restored cluster also exports the changes that it has inherited.
    changes = {(c.epoch, c.commit_ts): c for e in complete for c in e.policy_changes or ()}
    records, rules = [], []
    for change in (changes[point] for point in sorted(changes) if point > (epoch, commit_ts)):
        record = _decode(change)
        if isinstance(record, Rule):
            rules.append((change.namespace, record))
        else:
            records.append(record)
    return LaterPolicy(records, rules, is_complete)


def _decode(change: PolicyChange) -> Rule | AccessRecord:
    stored = change.key, Kind.JSON if change.value else Kind.TOMBSTONE, change.value.encode()
    try:
        if change.namespace:
            return system_records.rule_of(*stored)
        return access.decode_system_record(*stored)
    except ValueError as error:
        raise RecoveryError(
            f"commit {change.commit_ts} in the erasure log cannot be read: {error}. Nothing was "
            "restored. Use the release that wrote the log, or a later one"
        ) from None


def repeat_policy(
    store: StateStore,
    later: LaterPolicy,
    warn: Callable[[str], None],
    undone: Sequence[AccessRecord] = (),
    *,
    keep_rules: bool = True,
) -> RepeatedPolicy:
    """Repeat what protects data. `undone` is the access that a point-in-time recovery undid."""
    access_count = repeat_revocations(store, undone, later.access, warn)
    repeated: dict[tuple[str, _Scope], Rule] = {}
    trimming: dict[tuple[str, _Scope], Rule] = {}
    for namespace, logged in later.rules if keep_rules else ():
        change, name = logged, (namespace, _scope(logged))
        if store.head.level < WHOLE_NAMES_LEVEL:  # The backup is from before an upgrade.
            change = structs.replace(logged, whole_names=False)
        with store.view() as view:
            before = list(view.rules(namespace))
        after = [rule for rule in before if _scope(rule) != _scope(change)]
        after += [] if change.deleted else [change]
        trimming.pop(name, None)
        if _trims_more(before, after, change):
            trimming[name] = logged
        elif set(after) != set(before):
            _commit(store, namespace, change)
            repeated[name] = change
    return RepeatedPolicy(later.is_complete, access_count, _listed(repeated), _listed(trimming))


def _scope(rule: Rule) -> _Scope:
    return rule.agent_prefix, rule.key_prefix


def _listed(rules: dict[tuple[str, _Scope], Rule]) -> list[tuple[str, Rule]]:
    return [(namespace, rule) for (namespace, _), rule in rules.items()]


def _trims_more(before: Sequence[Rule], after: Sequence[Rule], change: Rule) -> bool:
    """Whether any key keeps less after the change. Only the rules' prefixes tell keys apart."""
    before, after = by_precedence(before), by_precedence(after)
    agents = _samples(change.agent_prefix, (rule.agent_prefix for rule in before))
    keys = _samples(change.key_prefix, (rule.key_prefix for rule in before))
    return any(
        _keeps_less(rule_for(after, *names), rule_for(before, *names))
        for names in product(agents, keys)
    )


def _samples(prefix: str, others: Iterable[str]) -> set[str]:
    """Return each prefix within this one, as a whole name and as the start of a longer one."""
    prefixes = {prefix, *(other for other in others if other.startswith(prefix))}
    return prefixes | {name + _UNUSED_CHARACTER for name in prefixes}


def _keeps_less(new: Rule | None, old: Rule | None) -> bool:
    if new is None or new.keeps_all:
        return False
    if old is None or old.keeps_all:
        return True
    return new.versions < old.versions or new.duration_us < old.duration_us


def _commit(store: StateStore, namespace: str, rule: Rule) -> None:
    result = commit_system_record(store, namespace, "", rule, "changed after the restored commit")
    if isinstance(result, Rejected):
        raise RecoveryError(
            f"a later retention rule of namespace {namespace} cannot be repeated: "
            f"{result.message}. Nothing was restored; use a later backup"
        )
