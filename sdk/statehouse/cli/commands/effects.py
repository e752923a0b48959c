"""The `effects` commands."""

import click

from statehouse._values.formatting import format_value_summary
from statehouse.cli.common import value_input
from statehouse.cli.common.settings import CommitTs, Settings, command, reason_option


@click.group()
def effects() -> None:
    """List and resolve effects whose outcome is unknown."""


@command(group=effects, name="list")
@click.argument("agent", required=False)
@click.option("--prefix", help="All agents with this prefix, instead of AGENT.")
@click.option("--run", "run_id", metavar="RUN_ID", help="Only effects of this run.")
def list_effects(
    settings: Settings, agent: str | None, prefix: str | None, run_id: str | None
) -> None:
    """List the effects that may or may not have happened.

    Without AGENT, it lists the whole namespace. Effects that are being attempted now are left out.
    """
    unknown = settings.client.effects.list_unknown(agent, run_id, prefix=prefix)
    if agent and not unknown:
        settings.require_agent(agent)
    settings.show_table(
        ("AGENT", "COMMIT", "RUN", "EFFECT", "IDEMPOTENCY KEY", "ARGUMENTS", "ERROR"),
        unknown,
        lambda effect: (
            effect.agent_id,
            effect.commit_ts,
            effect.run_id,
            f"{effect.name} {effect.key}".rstrip(),
            effect.idempotency_key,
            format_value_summary(effect.arguments),
            effect.error,
        ),
        empty="No effect has an unknown outcome.",
    )


@command("agent", group=effects)
@click.argument("commit", type=CommitTs(min=1))
@click.option("--result", metavar="JSON", help="It happened, and later calls return this.")
@click.option("--error", metavar="TEXT", help="It did not happen, and later calls fail with this.")
@reason_option
def resolve(
    settings: Settings, agent: str, commit: int, result: str | None, error: str | None
) -> None:
    """Record whether an effect happened.

    AGENT and COMMIT are from `effects list`. It is refused if the effect was attempted again since.
    """
    if (result is None) == (error is None):
        raise click.UsageError("pass either --result or --error. Nothing was written")
    value = None if result is None else value_input.parse_json(result, "--result")
    client = settings.client
    # One commit, such as a merge, can write several records.
    matches = [each for each in client.effects.list_unknown(agent) if each.commit_ts == commit]
    if len(matches) != 1:
        raise click.ClickException(
            f"{settings.agent_text(agent)} has {len(matches) or 'no'} effects with an unknown"
            f" outcome at commit {commit}; nothing was written. See `effects list` for the current"
            " ones"
        )
    resolved = client.effects.resolve(
        agent, matches[0], result=value, error=error or "", **settings.metadata
    )
    settings.show(resolved, f"recorded {resolved} as {resolved.state}")
