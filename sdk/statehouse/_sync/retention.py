# Generated from _async/retention.py by scripts/generate_sync.py; do not edit.
"""Says how much of history is kept, and forgets."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Unpack

from statehouse_proto.v2 import history_pb2 as wire
from statehouse_proto.v2.state_pb2 import RuleMark as RuleMessage
from statehouse_proto.v2.state_pb2 import ScanRequest

from statehouse._calls import erasure, reads, retention
from statehouse._calls.transaction import committed
from statehouse._sync.time_travel import TimeTravel
from statehouse._wire import requests
from statehouse._wire.requests import (
    checked_name,
    checked_number,
    checked_us,
    checked_wait_s,
)
from statehouse.errors import InvalidRequestError, NotFoundError, PermissionDeniedError
from statehouse.managed import (
    CHECKPOINTS,
    PENDING_WRITES,
    check_erasable,
    check_erasable_before,
)
from statehouse.models.events import ErasureChange, RuleChange

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from datetime import timedelta

    from statehouse.models.events import MetadataFields
    from statehouse.models.retention import ErasureStatus, RetentionPreview, RetentionRule
    from statehouse.models.state import StateResult

_KEEP_FOR_US_MAX: Final = 10**18


class Retention(TimeTravel):
    """The methods of `Statehouse` that say how much is kept, and that forget.

    A rule is for the keys that begin with `keys`, of the agents that begin with `agents`; "": all.
    The rule for the longest beginning of an agent decides, then the one for that of a key. Without
    a rule everything is kept. A label, a fork or a cursor keeps what it needs, whatever the rule.
    """

    def set_retention(
        self,
        *,
        agents: str = "",
        keys: str = "",
        versions: int = 0,
        max_age: float | timedelta = 0,
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Keeps less of the past from now on; returns the commit_ts.

        versions: how many of the last ones each key keeps. max_age: seconds that a version stays
        after it was replaced; at least an hour. Without either, everything is kept. An event goes
        with the last of its versions. `preview_retention` tells beforehand what would go.
        """
        rule = _rule(agents, keys, versions, max_age)
        return self._set_rule(rule, namespace, metadata)

    def delete_retention(
        self,
        *,
        agents: str = "",
        keys: str = "",
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Deletes the rule for exactly these; returns the commit_ts. Raises NotFoundError."""
        rules = self.list_retention_rules(namespace=namespace)
        if all((rule.agents, rule.keys) != (agents, keys) for rule in rules):
            raise NotFoundError(f"no rule is for agents {agents!r}, keys {keys!r}; list the rules")
        return self._set_rule(RuleChange(agents, keys, deleted=True), namespace, metadata)

    def list_retention_rules(
        self, *, namespace: str | None = None, stale: bool = False
    ) -> list[RetentionRule]:
        """The rules of the namespace."""
        request = self._request(wire.ListRulesRequest, namespace, stale=stale)
        return self._session.run(retention.rules, request)

    def preview_retention(
        self,
        *,
        agents: str = "",
        keys: str = "",
        versions: int = 0,
        max_age: float | timedelta = 0,
        namespace: str | None = None,
    ) -> RetentionPreview:
        """What the namespace would lose if it had this rule, and what marks would save."""
        rule = RuleMessage(**_rule(agents, keys, versions, max_age).to_dict())
        request = self._request(wire.PreviewRuleRequest, namespace, rule=rule)
        return self._session.run(retention.preview_rule, request)

    def remove_agent(
        self, agent_id: str, *, namespace: str | None = None, **metadata: Unpack[MetadataFields]
    ) -> int:
        """Removes the agent with all its keys, labels and leases; returns the commit_ts.

        What it was can still be read at earlier points. Its name may be used anew, and no
        condition from before holds then. Raises AgentNotFoundError.
        """
        tx = self._transaction(namespace, metadata)
        return self._session.run(retention.remove_agent, tx, agent_id)

    def erase(
        self,
        agent_id: str,
        *,
        key: str = "",
        prefix: str = "",
        everything: bool = False,
        before: int = 0,
        forks: bool = False,
        remove: bool = False,
        dry_run: bool = False,
        timeout: float | timedelta = 600.0,
        on_progress: Callable[[ErasureStatus], None] | None = None,
        namespace: str | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> ErasureStatus:
        """Erases values for good: at every point, in every generation of the name, on every disk.

        Forks lose what they inherited from the agent. What the agent itself inherited can no longer
        be read through it, but stays in its ancestor. Names and metadata stay. Check `remaining`
        in the result for agents that may hold copies.

        Args:
            agent_id: The agent; it may have been removed.
            key: Erase the values of this key.
            prefix: Erase the values of all keys with this prefix.
            everything: Erase the values of all keys.
            before: Only what commits before this commit_ts wrote; 0 means all.
            forks: First erase the same keys in all descendants, in one commit each. A fork is
                skipped if the caller may not erase it, or an unrelated agent also had its name.
            remove: With `everything`, also remove the agent in the same commit, if it still exists.
                With `forks`, remove those, too.
            dry_run: Only report what would be erased and what would remain.
            timeout: How many seconds to wait until all members have cleared their disks.
            on_progress: Called once the erasure has committed, then whenever the pending members
                change. Without it, a wait of more than 5 s is logged as a warning.
            namespace: The agent's namespace, if not the client's.
            **metadata: Stored with the commit and never erased. Give a reason.

        Returns:
            What was erased, what remains, and which members have confirmed.

        Raises:
            AgentNotFoundError: The agent never existed.
            ManagedKeyError: An integration could not detect that this part of its data is gone.
            NotFoundError: No generation of the agent ever wrote or inherited such a key.
            OutcomeUnknownError: The erasure may have committed. It is safe to repeat.
        """
        if sum(map(bool, (key, prefix, everything))) != 1:
            raise InvalidRequestError("say what to erase: a key, a prefix, or everything=True")
        if remove and (before or not everything):
            raise InvalidRequestError(
                "remove=True needs everything=True and no before=; nothing was erased"
            )
        what = ErasureChange(
            checked_name(key, "key", empty=True),
            checked_name(prefix, "prefix", empty=True),
            checked_number(before, "before"),
        )
        check_erasable(checked_name(agent_id, "agent_id"), what.key or what.prefix)
        if before and not key and PENDING_WRITES.startswith(prefix):
            self._check_pending_writes(agent_id, before, namespace)
        request = erasure.ErasureRequest(
            self._namespace(namespace),
            agent_id,
            what,
            metadata.get("reason", ""),
            requests.metadata(**metadata),
            forks,
            remove,
        )
        if dry_run:
            return self._session.run(erasure.dry_run, request)
        return self._session.run(erasure.erase, request, checked_wait_s(timeout), on_progress)

    def _check_pending_writes(self, agent_id: str, before: int, namespace: str | None) -> None:
        def scan(prefix: str) -> list[StateResult]:
            page = requests.page(prefix, None, "", False)
            fields: dict[str, Any] = {"agent_id": agent_id, "prefix": prefix, "page": page}
            request = self._request(ScanRequest, namespace, preview_bytes=0, **fields)
            return (self._session.run(reads.scan, request))[0]

        # The permission to erase does not include reading, and must be enough to erase.
        with suppress(PermissionDeniedError):
            if writes := scan(PENDING_WRITES):
                check_erasable_before(agent_id, before, writes, scan(CHECKPOINTS))

    def _set_rule(
        self, rule: RuleChange, namespace: str | None, metadata: Mapping[str, Any]
    ) -> int:
        tx = self._transaction(namespace, metadata)
        tx._mark("", rule)
        what = "the rule of retention"
        return self._session.run(committed, tx, what, "set it again: that does no harm")


def _rule(agents: str, keys: str, versions: int, max_age: float | timedelta) -> RuleChange:
    return RuleChange(
        checked_name(agents, "agents", empty=True),
        checked_name(keys, "keys", empty=True),
        checked_number(versions, "versions"),
        checked_us(max_age, "max_age", 0, _KEEP_FOR_US_MAX),
    )
