"""`verify`: has every node check its own record, and compares the nodes; or checks a file."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from statehouse._verify import check_events
from statehouse.cli import output
from statehouse.cli.history_file import FileError, read
from statehouse.cli.settings import Settings, command, existing_file
from statehouse.errors import StatehouseError

if TYPE_CHECKING:
    from pathlib import Path

    from statehouse._sync.client import Statehouse
    from statehouse.models.history import Verification


class Verdict(NamedTuple):
    """The result for one node: how far its own check came, and its fault, empty for none."""

    name: str
    address: str
    checked: Verification | None
    fault: str
    bad_commit_ts: int | None = None

    def to_dict(self) -> dict[str, Any]:
        checked = self.checked.to_dict() if self.checked else {}
        facts = {"name": self.name, "address": self.address, "ok": not self.fault}
        facts |= {
            name: checked.get(name) for name in ("events", "trimmed", "through", "chain_hash")
        }
        return facts | {"bad_commit_ts": self.bad_commit_ts, "fault": self.fault}


@command()
@click.option("--agent", default="", help="Only the events of this agent.")
@click.option(
    "--file", type=existing_file, help="Check what `dump --history` wrote; no cluster is needed."
)
def verify(settings: Settings, agent: str, file: Path | None) -> None:
    """Check the history of every node, and compare the nodes.

    Every hash is computed anew. Exit code 1 when anything is wrong: the first bad event and its
    node are named.
    """
    if file is None:
        _verify_cluster(settings, agent)
    elif agent:
        raise click.UsageError("--agent and --file exclude each other")
    else:
        _verify_file(settings, file)


# -- A file


def _verify_file(settings: Settings, path: Path) -> None:
    with path.open(encoding="utf-8") as file:
        try:
            header, events = read(file)
            checked = check_events(events)
        except FileError as error:
            raise click.ClickException(f"{path}: {error}") from None
        except UnicodeDecodeError:
            raise click.ClickException(
                f"{path}: it is not what `dump --history` wrote; `backup verify` checks a backup"
            ) from None
    if settings.json or checked.ok:
        settings.show(
            {"file": str(path), "agent_id": header.agent_id, "ok": checked.ok} | checked.to_dict(),
            f"{checked.events} events of {header.agent_id or 'everybody'} up to commit_ts "
            f"{header.commit_ts}: all agree with their hashes",
        )
    if not checked.ok:
        output.fail(f"{path}: commit_ts {checked.bad_commit_ts}: {checked.fault}")


# -- The nodes


def _verify_cluster(settings: Settings, agent: str) -> None:
    client = settings.client
    members = client.cluster.status().members
    if not members:
        raise click.ClickException("the node that answers is in no cluster yet: ask another one")
    verdicts = [_check_node(client, agent, one.name, one.client_address) for one in members]
    sound = [one.checked for one in verdicts if one.checked and not one.fault]
    through = min((checked.through for checked in sound), default=0)
    # A node that lags must not keep the others from being compared beyond its last commit.
    for commit_ts in sorted({checked.through for checked in sound}):
        verdicts = _compare(client, verdicts, commit_ts)
    bad = [one for one in verdicts if one.fault]
    if agent and not bad and not any(one.events for one in sound):
        settings.check_known(agent)
    if settings.json:
        nodes = [one.to_dict() for one in verdicts]
        output.json_document({"ok": not bad, "compared_at": through, "nodes": nodes})
    else:
        rows = [_row(one) for one in verdicts]
        output.table(("NAME", "ADDRESS", "EVENTS", "THROUGH", "CHAIN", "VERDICT"), rows)
        if not bad:
            trimmed = max(one.trimmed for one in sound)
            gone = f"; {trimmed} of its events are trimmed" if trimmed else ""
            output.line(
                f"all {len(rows)} nodes hold the same history up to commit_ts {through}{gone}"
            )
    if not bad:
        _note_trimmed(verdicts)
    if bad:
        output.fail("\n".join(f"{one.name} at {one.address}: {one.fault}" for one in bad))


def _note_trimmed(verdicts: list[Verdict]) -> None:
    """Names nodes that lack more events than others: all trim the same, only not at once."""
    counts = {one.name: one.checked.trimmed for one in verdicts if one.checked}
    more = [name for name, count in counts.items() if count > min(counts.values())]
    if more:
        output.note(
            f"{', '.join(more)} has trimmed more events than others; verify again when trimming is "
            "over: if that is still so, somebody has removed them from its files, so replace it"
        )


def _check_node(client: Statehouse, agent: str, name: str, address: str) -> Verdict:
    """Has the node check itself."""
    last: Verification | None = None
    try:
        with output.live_line() as show:
            for last in client.verify(agent, address=address):
                show(f"{name}: {last.events} events checked, up to commit_ts {last.through}")
    except StatehouseError as error:
        return Verdict(name, address, last, f"it was not checked: {error}")
    if last is None or not last.finished:
        return Verdict(name, address, last, "it broke off before the end")
    if last.bad_commit_ts is not None:
        fault = f"commit_ts {last.bad_commit_ts}: {last.fault}"
        return Verdict(name, address, last, fault, last.bad_commit_ts)
    return Verdict(name, address, last, "")


def _compare(client: Statehouse, verdicts: list[Verdict], through: int) -> list[Verdict]:
    """Adds a fault to each sound node whose chain at `through` differs from the most common one."""
    hashes = {
        verdict.name: _hash_at(client, verdict.address, through)
        for verdict in verdicts
        if not verdict.fault and verdict.checked and verdict.checked.through >= through
    }
    if len(set(hashes.values())) <= 1:
        return verdicts
    usual, _ = Counter(hashes.values()).most_common(1)[0]
    reference = next(one for one in verdicts if hashes.get(one.name) == usual)
    return [
        one if hashes.get(one.name, usual) == usual else _differing(client, one, reference, through)
        for one in verdicts
    ]


def _differing(client: Statehouse, one: Verdict, reference: Verdict, through: int) -> Verdict:
    # Each hash covers all before it: once the two differ, they differ for ever after.
    same, other = 0, through
    while other - same > 1:
        middle = (same + other) // 2
        hashes = {_hash_at(client, node.address, middle) for node in (one, reference)}
        same, other = (middle, other) if len(hashes) == 1 else (same, middle)
    fault = f"commit_ts {other} is another event than on {reference.name}"
    return one._replace(fault=fault, bad_commit_ts=other)


def _hash_at(client: Statehouse, address: str, commit_ts: int) -> bytes:
    return client.head(commit_ts, address=address).chain_hash


def _row(one: Verdict) -> tuple[object, ...]:
    verdict = "bad" if one.fault else "sound"
    if one.checked is None:
        return (one.name, one.address, "-", "-", "-", verdict)
    chain = one.checked.chain_hash.hex()[:12]
    return (one.name, one.address, one.checked.events, one.checked.through, chain, verdict)
