"""Waits for the work that nodes do after they have replied."""

from collections.abc import Sequence

from statehouse import Statehouse
from tests.helpers.waiting import eventually

_DAY_S = 24 * 60 * 60


def wait_for_background_work(
    client: Statehouse,
    *,
    addresses: Sequence[str] = (),
    trimmed: bool = False,
    purged: bool = False,
) -> None:
    """Wait until the nodes, by default all members, have applied every commit so far.

    With `trimmed`, first wait until retention has finished a pass and left nothing that the rules
    of the client's namespace could trim. The test must have moved the date ahead by days.
    With `purged`, also wait until the erased values are gone from the nodes' files.
    """
    if trimmed:
        eventually(lambda: _has_trimmed(client), description="the end of a retention pass")
    commit_ts = client.head().commit_ts

    def has_caught_up(address: str) -> bool:
        status = client.cluster.status(address)
        has_purged = status.erased_through >= status.last_erasure
        return status.commit_ts >= commit_ts and (has_purged or not purged)

    eventually(
        lambda: all(map(has_caught_up, addresses or _members(client))),
        description=f"commit {commit_ts} on the nodes",
    )


def _members(client: Statehouse) -> list[str]:
    addresses = [member.client_address for member in client.cluster.status().members]
    assert all(addresses), "a member has not connected yet"
    return addresses


def _has_trimmed(client: Statehouse) -> bool:
    for rule in client.retention.list():
        scope = {"agents": rule.agents, "keys": rule.keys, "partial_names": rule.partial_names}
        kept = {"versions": rule.versions, "max_age": rule.max_age}
        if client.retention.preview(**scope, **kept).versions:
            return False
    # The preview is already empty before the last steps of a pass.
    leader_address = client.cluster.status().leader_address
    age_s = client.cluster.status(leader_address or None).retention_pass_age_s
    return age_s is not None and age_s < _DAY_S
