"""Dry-runs a new retention rule."""

from collections.abc import Iterator

from statehouse_server.core import limits
from statehouse_server.core.apply.commits import Commits
from statehouse_server.core.apply.retention.pins import Pins
from statehouse_server.core.apply.retention.policy import RetentionPolicy
from statehouse_server.core.apply.retention.trimming import Trimmed, Trimming
from statehouse_server.core.apply.retention.watermarks import Sweep
from statehouse_server.core.codec import Head
from statehouse_server.core.pauses import Pause
from statehouse_server.core.system_records import Rule
from statehouse_server.storage.table_rows import DryRunView, Rows


class Retention:
    """The current rules, and what they would trim."""

    def __init__(self, rows: Rows, head: Head) -> None:
        self._rows = DryRunView(rows, head)

    def _rules(self, namespace: str) -> list[Rule]:
        """Returns the rules of a namespace, in the order of their names."""
        return RetentionPolicy(self._rows, Commits(self._rows), 0).rules(namespace)

    def preview(self, namespace: str, rule: Rule, now_us: int) -> Iterator[Trimmed | Pause]:
        """Yields None while scanning, then what this rule would have trimmed an hour from now.

        It looks ahead because commits are kept for at least an hour, to deduplicate retries.
        """
        now_us += limits.DEDUP_WINDOW_US
        scope = rule.agent_prefix, rule.key_prefix
        others = [
            other
            for other in self._rules(namespace)
            if (other.agent_prefix, other.key_prefix) != scope
        ]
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
