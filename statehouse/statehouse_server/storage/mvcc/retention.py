"""Checks and dry-runs a new retention rule."""

from collections.abc import Callable, Iterator
from typing import Final

from statehouse._shared.replicated.name_boundary import cuts, depends_on_python, may_cut

from statehouse_server.core import limits
from statehouse_server.core.apply.commits import Commits
from statehouse_server.core.apply.retention.pins import Pins
from statehouse_server.core.apply.retention.policy import RetentionPolicy
from statehouse_server.core.apply.retention.trimming import Trimmed, Trimming
from statehouse_server.core.apply.retention.watermarks import Sweep
from statehouse_server.core.codec import Head
from statehouse_server.core.errors import invalid_argument
from statehouse_server.core.keys import Table, agent_of, escaped, last_name, namespace_key
from statehouse_server.core.pauses import Pause
from statehouse_server.core.system_records import Rule, is_system_record
from statehouse_server.storage.table_rows import DryRunView, Rows

_AFTER_ALL_NAMES: Final = b"\xff"
"""No text begins with this byte in UTF-8."""


def _scope(rule: Rule) -> tuple[str, str]:
    return rule.agent_prefix, rule.key_prefix


class Retention:
    """The current rules, and what they would trim."""

    def __init__(self, rows: Rows, head: Head) -> None:
        self._rows = DryRunView(rows, head)

    def _rules(self, namespace: str) -> list[Rule]:
        """Returns the rules of a namespace, in the order of their names."""
        return RetentionPolicy(self._rows, Commits(self._rows), 0).rules(namespace)

    def _begins_whole_names(self, namespace: str, rule: Rule) -> bool:
        """Whether a rule matches whole names, and does not replace one that does so too."""
        stored = [other for other in self._rules(namespace) if _scope(other) == _scope(rule)]
        return rule.whole_names and not any(other.whole_names for other in stored)

    def require_same_on_all_nodes(self, namespace: str, rule: Rule) -> None:
        """Refuses a new rule that nodes with different versions of Python may apply differently."""
        prefix = next(filter(depends_on_python, _scope(rule)), None)
        if prefix and not rule.deleted and self._begins_whole_names(namespace, rule):
            raise invalid_argument(
                f"the prefix {prefix!r} ends in U+{ord(prefix[-1]):04X}, which not every version "
                "of Python knows, so nodes could disagree about where the name ends; no rule was "
                "set. End the prefix with '/' or ':', or pass partial_names=True (--partial-names) "
                "to trim longer names too"
            )

    def find_cut_name(
        self, namespace: str, rule: Rule, may_read: Callable[[str], bool]
    ) -> Iterator[str | Pause]:
        """Yields None while scanning, then any one agent id or key that a prefix of the rule cuts.

        Such a name leaves it unclear what the rule is meant for. That is settled if the rule only
        changes the limits of one that matches whole names.
        """
        if not self._begins_whole_names(namespace, rule):
            return
        scope = namespace_key(namespace)
        agents = start = scope + escaped(rule.agent_prefix)
        while (row := self._rows.first(Table.LATEST, start)) and row[0].startswith(agents):
            agent = agent_of(row[0])
            agent_id = last_name(agent, len(scope))
            if not is_system_record(agent_id, "") and may_read(agent_id):
                is_cut = cuts(rule.agent_prefix, agent_id)
                if name := agent_id if is_cut else self._cut_key(agent, rule.key_prefix):
                    yield name
                    return
            start = agent + _AFTER_ALL_NAMES
            yield None

    def _cut_key(self, agent: bytes, prefix: str) -> str:
        """Returns a key of the agent that the prefix cuts, or "". Skips the name's own keys."""
        keys = agent + escaped(prefix)
        start = keys + b"\x01"
        while may_cut(prefix) and (row := self._rows.first(Table.LATEST, start)):
            if not row[0].startswith(keys):
                break
            if cuts(prefix, key := last_name(row[0], len(agent))):
                return key
            start = row[0][: len(keys) + 1] + _AFTER_ALL_NAMES
        return ""

    def preview(self, namespace: str, rule: Rule, now_us: int) -> Iterator[Trimmed | Pause]:
        """Yields None while scanning, then what this rule would have trimmed an hour from now.

        It looks ahead because commits are kept for at least an hour, to deduplicate retries.
        """
        now_us += limits.DEDUP_WINDOW_US
        others = [other for other in self._rules(namespace) if _scope(other) != _scope(rule)]
        rules = {namespace: others if rule.deleted else [*others, rule]}
        horizon = now_us - limits.DEDUP_WINDOW_US, False
        total, sweep = Trimmed(), Sweep()
        pins = Pins(self._rows, Commits(self._rows))
        while not sweep.ended_at_us:
            step = Trimming(self._rows, Commits(self._rows), now_us, horizon, sweep, rules, pins)
            step.run()
            pins.stale.clear()
            sweep = step.sweep
            for name in Trimmed.__slots__:
                setattr(total, name, getattr(total, name) + getattr(step.trimmed, name))
            yield None
        yield total
