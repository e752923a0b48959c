"""`lease list` and `lease end`: who holds what, and an end to it."""

from __future__ import annotations

import click

from statehouse.cli.settings import Settings, command, reason_option
from statehouse.formatting import format_ts


@click.group()
def lease() -> None:
    """Show leases and claims, and end those of holders that hang."""


@command(group=lease, name="list")
@click.argument("agent", required=False)
def list_leases(settings: Settings, agent: str | None) -> None:
    """List who holds what now: of AGENT, or of the whole namespace."""
    settings.show_table(
        ("AGENT", "LEASE", "HOLDER", "TTL", "SINCE", "COMMIT_TS"),
        settings.client.list_leases(agent),
        lambda held: (
            held.agent_id,
            held.name or "(claim)",
            held.holder,
            f"{held.ttl:g} s",
            format_ts(held.committed_at),
            held.commit_ts,
        ),
        nothing="Nobody holds a lease.",
    )


@command("agent", group=lease)
@click.argument("name", default="")
@reason_option
def end(settings: Settings, agent: str, name: str) -> None:
    """End the lease NAME of AGENT, or without a NAME its claim.

    The holder is not asked: what it writes from then on with the lease is refused.
    """
    commit_ts = settings.client.revoke_lease(agent, name, **settings.about)
    document = {"agent_id": agent, "name": name, "commit_ts": commit_ts}
    settings.show(document, f"ended {name or 'the claim'}")
