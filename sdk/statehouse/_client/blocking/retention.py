# Generated from aio/retention.py by scripts/tools/generate_sync.py; do not edit.
"""The rules for how much history is kept."""

from __future__ import annotations

from collections.abc import (
    Mapping,
)
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any, Final, Unpack

from statehouse_proto.v2 import history_pb2
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.blocking.group import Group
from statehouse._client.calls import retention
from statehouse._client.wire.requests import checked_name, checked_number, checked_us
from statehouse._shared.replicated.name_boundary import depends_on_python
from statehouse.errors import (
    InvalidRequestError,
)
from statehouse.models.events import (
    MetadataFields,
    RuleChange,
)
from statehouse.models.history import (
    ReadOptions,
)
from statehouse.models.retention import RetentionPreview, RetentionRule, may_trim_longer_names

_MAX_AGE_US_MAX: Final = 10**18
_DAY_S: Final = 24 * 60 * 60


class Retention(Group):
    """The rules for how much history is kept, available as `Statehouse.retention`."""

    def set(
        self,
        *,
        agents: str = "",
        keys: str = "",
        versions: int = 0,
        max_age: float | timedelta = 0,
        partial_names: bool | None = None,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Create or replace the retention rule for these agent and key prefixes.

        Versions that the rule does not keep are trimmed permanently, and an event is trimmed with
        its last version; call `retention.preview` first. Current values are always kept, as is
        anything that a label, a fork or a cursor needs. If `versions` and `max_age` are both 0, or
        no rule matches, everything is kept.

        If several rules match, the longest agent prefix wins, and then the longest key prefix.
        But only a narrower rule may trim what another keeps for ever.

        Args:
            agents: The rule applies to agents whose id has this prefix; "" means all.
            keys: The rule applies to keys with this prefix; "" means all.
            versions: Keep this many of the latest versions of each key.
            max_age: Keep a version this long after it is replaced, as a timedelta. A number means
                seconds, and must be 0 or at least a day. The last hour is always kept.
            partial_names: True also trims longer names, such as `ticket-70` for `ticket-7`. False
                spares them. So does the default, but it refuses if there already is such a name.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `Statehouse.begin_transaction`.

        Returns:
            The commit_ts of the change.

        Raises:
            InvalidRequestError: `max_age` is a number above 0 and below a day, such as 30. Or this
                rule crosses another, so that one would trim what the other keeps for ever; first
                set a rule for their overlap. Or a prefix ends within an existing name, and
                `partial_names` does not say what you mean. Or it ends in a letter that is newer
                than Unicode 14, and `partial_names` is not True. No rule was set.
            OutcomeUnknownError: The change may or may not have been committed.

        Example:
            ```python
            client.retention.set(keys="heartbeat", versions=1)
            client.retention.set(agents="scratch/", max_age=timedelta(days=30))
            ```
        """
        rule = self._rule(_checked_rule(agents, keys, versions, max_age), partial_names)
        if rule.whole_names:
            self._preview(rule, partial_names, names_only=True)
        return self._commit(rule, metadata)

    def delete(
        self, *, agents: str = "", keys: str = "", **metadata: Unpack[MetadataFields]
    ) -> int:
        """Delete the retention rule for exactly these prefixes.

        Args:
            agents: The agent prefix of the rule.
            keys: The key prefix of the rule.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `Statehouse.begin_transaction`.

        Returns:
            The commit_ts of the deletion.

        Raises:
            InvalidRequestError: Without it, a rule would trim what another keeps for ever,
                although it is not the narrower one. Nothing was deleted.
            NotFoundError: There is no such rule.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        return self._commit(RuleChange(agents, keys, deleted=True), metadata)

    def preview(
        self,
        *,
        agents: str = "",
        keys: str = "",
        versions: int = 0,
        max_age: float | timedelta = 0,
        partial_names: bool | None = None,
    ) -> RetentionPreview:
        """Dry-run a retention rule.

        Args:
            agents: The rule applies to agents whose id has this prefix; "" means all.
            keys: The rule applies to keys with this prefix; "" means all.
            versions: Keep this many of the latest versions of each key.
            max_age: Keep a version this long after it is replaced, as a timedelta. A number means
                seconds, and must be 0 or at least a day. The last hour is always kept.
            partial_names: True also trims longer names, such as `ticket-70` for `ticket-7`. False
                spares them. So does the default, but it refuses if there already is such a name.

        Returns:
            What the rule would trim, and what labels, forks and cursors would pin.

        Raises:
            InvalidRequestError: `set` would refuse `max_age`, or a prefix that ends within a name.
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        rule = self._rule(_checked_rule(agents, keys, versions, max_age), partial_names)
        return self._preview(rule, partial_names, names_only=False)

    def list(self, **options: Unpack[ReadOptions]) -> list[RetentionRule]:
        """List the retention rules of a namespace.

        Args:
            **options: `stale`; see `ReadOptions`.

        Returns:
            The rules.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        request = self._scope.request(history_pb2.ListRulesRequest, options)
        return self._session.run(retention.rules, request)

    def _rule(self, rule: RuleChange, partial_names: bool | None) -> RuleChange:
        """Decide whether a rule matches whole names."""
        scope = rule.agent_prefix, rule.key_prefix
        if partial_names or not may_trim_longer_names(rule):
            return rule
        if partial_names is None and any(map(depends_on_python, scope)):
            # The node would refuse to make such a rule match whole names, so it stays as it is.
            for stored in self.list(stale=False):
                if (stored.agents, stored.keys) == scope and stored.partial_names:
                    return rule
        return replace(rule, whole_names=True)

    def _preview(
        self, rule: RuleChange, partial_names: bool | None, *, names_only: bool
    ) -> RetentionPreview:
        message = state.RuleChange(**rule.to_dict())
        request = self._scope.request(
            history_pb2.PreviewRuleRequest, rule=message, names_only=names_only
        )
        return self._session.run(retention.preview_rule, request, partial_names is None)

    def _commit(self, rule: RuleChange, metadata: Mapping[str, Any]) -> int:
        self._scope.write_claims()
        listing = self._scope.request(history_pb2.ListRulesRequest, {"stale": False})
        begin = partial(self._scope.transaction, metadata)
        return self._session.run(retention.change_rule, listing, begin, rule)


def _checked_rule(agents: str, keys: str, versions: int, max_age: float | timedelta) -> RuleChange:
    max_age_us = checked_us(max_age, "max_age", 0, _MAX_AGE_US_MAX)
    # A small number was most likely meant as days, and what it trims cannot be brought back.
    if not isinstance(max_age, timedelta) and 0 < max_age < _DAY_S:
        raise InvalidRequestError(
            f"max_age={max_age} would keep only {max_age} seconds of history, so no rule was set;"
            f" pass a timedelta, such as timedelta(days={max_age})"
        )
    return RuleChange(
        checked_name(agents, "agents", empty=True),
        checked_name(keys, "keys", empty=True),
        checked_number(versions, "versions"),
        max_age_us,
    )
