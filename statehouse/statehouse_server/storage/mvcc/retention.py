"""Lists the rules of retention, and tries out a rule without changing anything."""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse_server.core import limits
from statehouse_server.core.apply.commits import Commits
from statehouse_server.core.apply.retention.policy import Needs
from statehouse_server.core.apply.retention.trimming import Trimmed, Trimming
from statehouse_server.core.apply.retention.watermarks import Sweep
from statehouse_server.storage.table_rows import EngineView

if TYPE_CHECKING:
    from collections.abc import Iterator

    from statehouse_server.core.codec import Head
    from statehouse_server.core.system_records import Rule
    from statehouse_server.storage.table_rows import Rows


class Retention:
    """The rules as they are now, and what they would trim."""

    def __init__(self, rows: Rows, head: Head) -> None:
        self._rows = EngineView(rows, head)

    def rules(self, namespace: str) -> list[Rule]:
        """Returns the rules of a namespace, in the order of their names."""
        return Needs(self._rows, Commits(self._rows), 0).rules(namespace)

    def preview(self, namespace: str, rule: Rule, now_us: int) -> Iterator[Trimmed | None]:
        """Yields what the namespace would lose by this rule within an hour; None before that.

        Until then nothing goes: somebody may retry a commit.
        """
        now_us += limits.RECEIPT_WINDOW_US
        scope = rule.agent_prefix, rule.key_prefix
        others = [
            one for one in self.rules(namespace) if (one.agent_prefix, one.key_prefix) != scope
        ]
        rules = {namespace: others if rule.deleted else [*others, rule]}
        horizon = now_us - limits.RECEIPT_WINDOW_US, False
        total, sweep = Trimmed(), Sweep()
        while not sweep.ended_at_us:
            step = Trimming(self._rows, Commits(self._rows), now_us, horizon, sweep, rules)
            step.run()
            sweep = step.sweep
            for name in Trimmed.__slots__:
                setattr(total, name, getattr(total, name) + getattr(step.trimmed, name))
            yield None
        yield total
