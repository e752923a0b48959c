"""Finds a retention rule that trims what another keeps for ever, without being the narrower one.

The node prefers the longer agent prefix. So a rule for some agents and all keys wins over a rule
for all agents and some keys, although it is no exception to that rule.
"""

from collections.abc import Sequence
from itertools import permutations
from typing import NamedTuple

from statehouse.errors import InvalidRequestError
from statehouse.models.retention import RetentionRule


class Crossing(NamedTuple):
    """A rule that keeps everything, and one that trims some of it."""

    keeping: RetentionRule
    trimming: RetentionRule

    def __str__(self) -> str:
        return (
            f"the rule for {describe_scope(self.trimming)} trims history that the rule for"
            f" {describe_scope(self.keeping)} keeps for ever, and neither is the narrower one"
        )

    @property
    def overlap(self) -> RetentionRule:
        """The rule that would keep what both apply to."""
        return RetentionRule(self.trimming.agents, self.keeping.keys)


def describe_scope(rule: RetentionRule) -> str:
    """Return what a rule applies to, such as `all agents and keys audit/*`."""
    agents_pattern, keys_pattern = rule.patterns
    agents = f"agents {agents_pattern}" if rule.agents else "all agents"
    keys = f"keys {keys_pattern}" if rule.keys else "all keys"
    return f"{agents} and {keys}"


def crossings(rules: Sequence[RetentionRule]) -> list[Crossing]:
    """Return the pairs of rules that cross, and that no third rule settles."""
    pairs = map(Crossing._make, permutations(rules, 2))
    return [pair for pair in pairs if _crosses(pair) and not _is_settled(pair, rules)]


def check_set(rules: Sequence[RetentionRule], new: RetentionRule) -> None:
    """Raise InvalidRequestError if a new rule would cross one of the stored rules."""
    for crossing in crossings([*_without(rules, new), new]):
        if new in crossing:
            raise InvalidRequestError(
                f"no rule was set, because with it {crossing}. First set a rule for"
                f" {describe_scope(crossing.overlap)}, which says what to keep of those"
            )


def check_delete(rules: Sequence[RetentionRule], deleted: RetentionRule) -> None:
    """Raise InvalidRequestError if two other rules would begin to cross without this one."""
    stored = crossings(rules)
    for crossing in crossings(_without(rules, deleted)):
        if crossing not in stored:
            raise InvalidRequestError(
                f"the rule was not deleted, because without it {crossing}. First delete one of"
                " those two"
            )


def _without(rules: Sequence[RetentionRule], other: RetentionRule) -> list[RetentionRule]:
    return [rule for rule in rules if (rule.agents, rule.keys) != (other.agents, other.keys)]


def _crosses(pair: Crossing) -> bool:
    keeping, trimming = pair
    has_fewer_agents = _extends(trimming.agents, keeping.agents)
    has_more_keys = _extends(keeping.keys, trimming.keys)
    return _keeps_all(keeping) and not _keeps_all(trimming) and has_fewer_agents and has_more_keys


def _is_settled(pair: Crossing, rules: Sequence[RetentionRule]) -> bool:
    """Whether a third rule covers the overlap, as an exception to one of the two."""
    return any(
        _covers(pair.keeping, rule) or _covers(pair.trimming, rule)
        for rule in rules
        if rule not in pair and _covers(rule, pair.overlap)
    )


def _covers(rule: RetentionRule, other: RetentionRule) -> bool:
    return other.agents.startswith(rule.agents) and other.keys.startswith(rule.keys)


def _extends(longer: str, prefix: str) -> bool:
    return longer != prefix and longer.startswith(prefix)


def _keeps_all(rule: RetentionRule) -> bool:
    return not (rule.versions or rule.max_age)
