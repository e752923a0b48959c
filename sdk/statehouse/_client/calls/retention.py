"""Changes, lists and previews retention rules, and removes agents."""

import time
from collections.abc import Callable

from statehouse_proto.v2 import history_pb2 as wire

from statehouse import errors
from statehouse._client.calls import reads, rule_crossings
from statehouse._client.calls.transactions.sending import committed
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.session.session import Session
from statehouse._client.wire import commits, decode
from statehouse.models.events import RemovalChange, RuleChange
from statehouse.models.retention import RetentionPreview, RetentionRule, rule_of


async def remove_agent(session: Session, tx: BaseTransaction, agent_id: str) -> int:
    """Remove an agent with all its keys, and return the commit_ts."""
    tx._buffer_system_change(agent_id, RemovalChange())
    tx._mark_step("remove", agent_id)
    try:
        return await committed(session, tx, f"the removal of agent {agent_id!r}", "list the agents")
    except errors.AlreadyCommittedError as repeat:
        return repeat.commit_ts


async def change_rule(
    session: Session,
    listing: wire.ListRulesRequest,
    begin: Callable[[], BaseTransaction],
    change: RuleChange,
) -> int:
    """Set or delete a rule, provided that the rules which it was checked against are unchanged."""
    give_up_at_s = session.deadline_s()
    while True:
        try:
            return await _try_change(session, listing, begin, change)
        except errors.ConflictError:
            if time.monotonic() >= give_up_at_s:
                raise


async def _try_change(
    session: Session,
    listing: wire.ListRulesRequest,
    begin: Callable[[], BaseTransaction],
    change: RuleChange,
) -> int:
    response = await reads.read_one(session, listing)
    _check_change(list(decode.from_wire(response.rules)), change)
    tx = begin()
    tx._buffer_system_change("", change)
    tx._require(commits.expects_rules_unchanged_since(listing.namespace, response.served_at))
    return await committed(session, tx, "the retention rule", "it is safe to retry")


def _check_change(stored: list[RetentionRule], change: RuleChange) -> None:
    rule = rule_of(change)
    if not change.deleted:
        rule_crossings.check_set(stored, rule)
    elif any((other.agents, other.keys) == (rule.agents, rule.keys) for other in stored):
        rule_crossings.check_delete(stored, rule)
    else:
        raise errors.NotFoundError(
            f"no retention rule for agents {rule.agents!r} and keys {rule.keys!r}"
        )


async def rules(session: Session, request: wire.ListRulesRequest) -> list[RetentionRule]:
    """Fetch the retention rules of a namespace."""
    return list(decode.from_wire((await reads.read_one(session, request)).rules))


async def preview_rule(
    session: Session, request: wire.PreviewRuleRequest, refuses_cut_names: bool
) -> RetentionPreview:
    """Fetch what a retention rule would remove, and check its prefixes."""
    response = (await session.collect(request))[-1]
    if request.rule.whole_names and not response.whole_names:
        raise errors.UpgradeNeededError(
            "the node's release cannot limit a retention rule to whole names; no rule was set."
            " Upgrade the cluster, or pass partial_names=True (--partial-names) to trim longer"
            " names too"
        )
    if refuses_cut_names and response.cut_name:
        scope = rule_crossings.describe_scope(rule_of(request.rule))
        raise errors.InvalidRequestError(
            f"the rule for {scope} has a prefix that ends in the middle of the name"
            f" {response.cut_name!r}; no rule was set. To trim such longer names too, pass"
            " partial_names=True (--partial-names). To spare them, pass partial_names=False"
            " (--no-partial-names)"
        )
    return decode.to_model(RetentionPreview, response)
