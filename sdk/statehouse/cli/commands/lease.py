"""The `lease` commands."""

import click

from statehouse._values.formatting import format_ts
from statehouse.cli.common.settings import Settings, command, reason_option


@click.group()
def lease() -> None:
    """List and revoke leases and claims."""


@command(group=lease, name="list")
@click.argument("agent", required=False)
def list_leases(settings: Settings, agent: str | None) -> None:
    """List the active leases of AGENT, or of the whole namespace."""
    settings.show_table(
        ("AGENT", "LEASE", "HOLDER", "TTL", "SINCE", "COMMIT"),
        settings.client.leases.list(agent),
        lambda holder: (
            holder.agent_id,
            holder.name or "(claim)",
            holder.holder,
            f"{holder.ttl:g} s",
            format_ts(holder.committed_at),
            holder.commit_ts,
        ),
        empty="No active leases.",
    )


@command("agent", group=lease)
@click.argument("name", default="")
@reason_option
def revoke(settings: Settings, agent: str, name: str) -> None:
    """Revoke the lease NAME of AGENT, or its claim if NAME is omitted.

    The holder is not notified. Its later writes that require the lease are rejected.
    """
    commit_ts = settings.client.leases.revoke(agent, name, **settings.metadata)
    document = {"agent_id": agent, "name": name, "commit_ts": commit_ts}
    settings.show(document, f"revoked {name or 'the claim'}")
