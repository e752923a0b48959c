"""Which versions retention must keep, according to docs/operations/retention.md.

The model keeps its own history, and shares no code with the server. It is a lower bound: the
server may keep more, and never has to trim anything.
"""

from collections import defaultdict
from dataclasses import dataclass

HOUR_US = 60 * 60 * 1_000_000


@dataclass(frozen=True)
class Limits:
    """The limits of a rule. A rule without any, as `--all` sets it, keeps everything."""

    versions: int = 0
    max_age_us: int = 0
    whole_names: bool = False


@dataclass
class Version:
    agent: str
    key: str
    commit_ts: int
    later_versions: int = 0
    ended_ts: int | None = None
    """The commit that replaced this version or removed its agent, whichever came first."""
    ended_us: int | None = None
    agent_removed_us: int | None = None
    may_be_trimmed: bool = False
    """Whether retention has run at a time when nothing required this version."""

    def is_current_at(self, commit_ts):
        return self.commit_ts <= commit_ts and (self.ended_ts is None or commit_ts < self.ended_ts)


@dataclass
class Pin:
    """A label or the start of a fork."""

    agent: str
    commit_ts: int
    removed_us: int | None = None


class RetentionModel:
    def __init__(self):
        self.versions = []
        self.rules = {}
        """The limits, by agent prefix and key prefix."""
        self.labels = defaultdict(dict)
        """The pins, by agent and name."""
        self.forks = {}
        """The pins in their parents, by the name of the fork."""
        self.cursors = {}
        """The agent that each cursor reads, and the last commit that it has read."""

    def write(self, agent, key, commit_ts, now_us):
        """Record a write or a deletion."""
        for version in self._live_versions(agent):
            if version.key == key:
                version.later_versions += 1
                _end(version, commit_ts, now_us)
        self.versions.append(Version(agent, key, commit_ts))

    def remove(self, agent, commit_ts, now_us):
        for version in self._live_versions(agent):
            version.agent_removed_us = now_us
            _end(version, commit_ts, now_us)
        self.labels.pop(agent, None)
        if agent in self.forks and self.forks[agent].removed_us is None:
            self.forks[agent].removed_us = now_us

    def erase(self, agent, key, before):
        """An erased version has no value left to keep. No key or no `before` means all."""
        for version in self.versions:
            is_in_scope = version.agent == agent and key in (None, version.key)
            if is_in_scope and (not before or version.commit_ts < before):
                version.may_be_trimmed = True

    def trim(self, now_us):
        """Record that retention runs. A rule that is set later cannot bring a version back."""
        for version in self.versions:
            if not self._is_required(version, now_us):
                version.may_be_trimmed = True

    def kept_versions(self):
        return [version for version in self.versions if not version.may_be_trimmed]

    def _live_versions(self, agent):
        return [
            version
            for version in self.versions
            if version.agent == agent and version.agent_removed_us is None
        ]

    def _limits(self, agent, key, ignored=()):
        """The rule with the longest agent prefix applies; among those, the longest key prefix.

        For a longer name than a rule's, so does the one that would apply without that rule.
        """
        matching = [
            (agents, keys)
            for agents, keys in self.rules
            if agent.startswith(agents) and key.startswith(keys) and (agents, keys) not in ignored
        ]
        if not matching:
            return [Limits()]
        longest_agents = max((agents for agents, _ in matching), key=len)
        longest_keys = max((keys for agents, keys in matching if agents == longest_agents), key=len)
        scope = longest_agents, longest_keys
        is_longer = _is_longer(agent, longest_agents) or _is_longer(key, longest_keys)
        if self.rules[scope].whole_names and is_longer:
            return [self.rules[scope], *self._limits(agent, key, (*ignored, scope))]
        return [self.rules[scope]]

    def _is_required(self, version, now_us):
        rules = self._limits(version.agent, version.key)
        return any(self._requires(limits, version, now_us) for limits in rules)

    def _requires(self, limits, version, now_us):
        if limits == Limits():
            return True

        def is_recent(time_us):
            """Whether something is still there, or ended within the maximum age or an hour."""
            return time_us is None or now_us - time_us <= max(limits.max_age_us, HOUR_US)

        if is_recent(version.ended_us):
            return True
        if version.later_versions < limits.versions and is_recent(version.agent_removed_us):
            return True
        for pin in [*self.labels[version.agent].values(), *self.forks.values()]:
            refers_to_it = pin.agent == version.agent and version.is_current_at(pin.commit_ts)
            if refers_to_it and is_recent(pin.removed_us):
                return True
        return any(
            agent == version.agent and position < version.commit_ts
            for agent, position in self.cursors.values()
        )


def _is_longer(name, prefix):
    return prefix[-1:].isalnum() and not f"{name}/".startswith((f"{prefix}/", f"{prefix}:"))


def _end(version, commit_ts, now_us):
    if version.ended_ts is None:
        version.ended_ts, version.ended_us = commit_ts, now_us
