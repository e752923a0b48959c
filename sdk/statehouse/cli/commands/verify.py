"""The `verify` command: check and compare the nodes' hash chains, or check a history file."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, NamedTuple

import click

from statehouse._client.algorithms.problems import REPLACE_CORRUPT_MEMBER
from statehouse._client.algorithms.verify import GENESIS, Link, check_events, erasure_of_note
from statehouse._shared import text_files
from statehouse._shared.command_line import TEXT_OR_EMPTY, UserPath
from statehouse._values.formatting import counted, one_line
from statehouse.cli.commands.kept_namespaces import KeptNamespaces, KeptReport
from statehouse.cli.commands.witness import (
    Comparison,
    Witness,
    in_time_order,
    locked_witness,
    require_contents,
)
from statehouse.cli.common import output
from statehouse.cli.common.history_file import Header, HistoryFileError, read
from statehouse.cli.common.settings import Settings, command, existing_file
from statehouse.errors import HistoryRewrittenError, StatehouseError
from statehouse.models.events import ReplayEvent
from statehouse.models.history import Head, Verification, VerificationResult

if TYPE_CHECKING:
    from statehouse._client.blocking.client import Statehouse

_PROGRESS_LINKS: Final = 10_000

HashAt = Callable[[str, int], bytes]
"""Returns the chain hash that the node at an address has at a commit number."""


class NodeResult(NamedTuple):
    """The result for one node. `fault` is empty if the node passed."""

    name: str
    address: str
    verification: Verification | None
    fault: str
    bad_commit_ts: int | None = None

    def to_dict(self) -> dict[str, Any]:
        verification = self.verification.to_dict() if self.verification else {}
        fields = {"name": self.name, "address": self.address, "ok": not self.fault}
        fields |= {
            name: verification.get(name) for name in ("events", "trimmed", "through", "chain_hash")
        }
        return fields | {"bad_commit_ts": self.bad_commit_ts, "fault": self.fault}


class WitnessResult(NamedTuple):
    """The result of a comparison with a witness. `fault` is empty if the history passed."""

    file: Path
    counts: Comparison | None = None
    fault: str = ""
    bad_commit_ts: int | None = None
    created: bool = False
    appended: bool = False
    kept: tuple[KeptReport, ...] = ()
    has_met_trimmed: bool = False
    is_vouching: bool = False
    """Whether namespaces are kept, and all of them were for every commit that the witness had."""

    @property
    def cannot_vouch(self) -> bool:
        """Whether any of the trimmed commits could be one that the auditor cares about."""
        return self.has_met_trimmed and not self.is_vouching

    def to_dict(self) -> dict[str, Any]:
        counts = asdict(self.counts) if self.counts else dict.fromkeys(asdict(Comparison()))
        fields: dict[str, Any] = {
            "file": str(self.file),
            "created": self.created,
            "appended": self.appended,
        }
        fields["kept"] = [report.to_dict() for report in self.kept]
        fields["cannot_vouch"] = self.cannot_vouch
        return fields | counts | {"bad_commit_ts": self.bad_commit_ts, "fault": self.fault}

    def __str__(self) -> str:
        if self.counts is None or not self.appended:
            return f"nothing was added to {self.file}"
        counts = self.counts
        if self.created:
            summary = (
                f"created {self.file} with {counted(counts.new, 'commit')}. Nothing was"
                " compared: later runs detect changes from now on"
            )
        else:
            summary = (
                f"{self.file}: {counted(counts.matched, 'commit')} matched,"
                f" {counts.trimmed:,} trimmed and no longer comparable, {counts.new:,} new"
            )
        lines = [summary, *map(str, self.kept)]
        if self.cannot_vouch:
            advice = "Keeping a namespace covers only later losses"
            lines.append(
                "The witness cannot vouch for the trimmed commits: a commit that was removed looks"
                f" the same. {advice if self.kept else 'To protect a namespace, use --keep'}"
            )
        return "\n".join(lines)


@command()
@click.option("--agent", type=TEXT_OR_EMPTY, default="", help="Only the events of this agent.")
@click.option("--file", type=existing_file, help="Verify `dump --history` output offline instead.")
@click.option(
    "--witness",
    type=UserPath(dir_okay=False, path_type=Path),
    help="Also compare each commit with its hash in this file. Without --file, then append the"
    " new hashes.",
)
@click.option(
    "--new-witness",
    is_flag=True,
    help="Start the witness's file, or that of --keep. Otherwise a missing file is an error.",
)
@click.option(
    "--keep",
    metavar="NAMESPACE",
    multiple=True,
    help="With --witness, fail if this namespace loses a commit or has a rule that trims. Later"
    " runs remember it, in the witness's file name plus `.kept`. Can be repeated.",
)
def verify(
    settings: Settings,
    agent: str,
    file: Path | None,
    witness: Path | None,
    new_witness: bool,
    keep: tuple[str, ...],
) -> None:
    """Verify the history of every node and compare the nodes.

    Recomputes every hash. On a mismatch, reports the node and its first corrupt event, and exits
    with code 1.

    Whoever controls all nodes can rewrite the hashes too. To detect that, use --witness every day,
    and keep its files out of their reach. It needs `read` on `*`.
    """
    if agent and (file or witness):
        other = "--file" if file else "--witness"
        raise click.UsageError(f"--agent and {other} are mutually exclusive")
    if (keep or new_witness) and (file or not witness):
        option = "--keep" if keep else "--new-witness"
        raise click.UsageError(f"{option} needs --witness, and cannot be combined with --file")
    if not file:
        settings.client.cluster._require_one()  # noqa: SLF001
    if file and witness:
        require_contents(witness)
        with witness.open("rb") as hashes:
            _verify_file(settings, file, Witness(witness, hashes))
    elif file:
        _verify_file(settings, file, None)
    elif witness:
        with locked_witness(witness, may_create=new_witness) as locked:
            kept = KeptNamespaces(locked, keep, may_create=new_witness)
            # A daily job with that option would pass again once its files are lost.
            if new_witness and not (locked.is_new or kept.is_new):
                raise click.ClickException(
                    f"{witness} has been started already; nothing was checked. Omit --new-witness"
                )
            _verify_with_witness(settings, locked, kept)
    else:
        client = settings.client
        report(settings, _check_nodes(client, agent), partial(_hash_at, client), agent)


# -- A history file


class _FileCheck:
    """The check of one history file, and what it could not cover."""

    def __init__(self, witness: Witness | None) -> None:
        self._witness = witness
        self._progress = VerificationResult(0, 0, GENESIS)
        self.missing_values = self.missing_notes = 0
        self.is_head_checked = False

    def run(self, header: Header, events: Iterable[ReplayEvent]) -> VerificationResult:
        try:
            result = check_events(self._witnessed(events))
            # Reading the file has compared the head with its own event.
            self.is_head_checked = result.ok and 0 < result.through == header.commit_ts
            if result.ok and self._witness is not None:
                head_hash = bytes.fromhex(header.chain_hash)
                self.is_head_checked = self._witness.check(header.commit_ts, head_hash)
        except HistoryRewrittenError as error:
            fault = str(error).replace(f"commit {error.commit_ts}", "it", 1)
            return replace(self._progress, bad_commit_ts=error.commit_ts, fault=fault)
        return result

    def _witnessed(self, events: Iterable[ReplayEvent]) -> Iterator[ReplayEvent]:
        for count, event in enumerate(events, 1):
            self._require_witnessed(event.commit_ts, event.hash)
            self.missing_values += sum(row.erased or row.trimmed for row in event.operations)
            self.missing_notes += event.metadata.erased
            yield event
            # It may be another agent's, and then only the witness can confirm it.
            if erasure := erasure_of_note(event):
                self._require_witnessed(erasure.last, erasure.hash)
            self._progress = VerificationResult(count, event.commit_ts, event.hash)

    def _require_witnessed(self, commit_ts: int, event_hash: bytes) -> None:
        if self._witness is not None and not self._witness.check(commit_ts, event_hash):
            raise HistoryRewrittenError(
                f"{self._witness.path} has not witnessed it. If it is recent, first run"
                " `verify --witness` against the cluster",
                commit_ts,
            )


def _verify_file(settings: Settings, path: Path, witness: Witness | None) -> None:
    check = _FileCheck(witness)
    try:
        with text_files.open_text(path) as file:
            header, events = read(file)
            result = check.run(header, events)
    except HistoryFileError as error:
        raise click.ClickException(f"{path}: {error}") from None
    except text_files.NotUtf8Error as error:
        raise click.ClickException(f"{error}. To check a backup, use `backup verify`") from None
    document = {"file": str(path), "agent_id": header.agent_id, "ok": result.ok}
    document |= {
        "witnessed": result.ok and witness is not None,
        "head_checked": check.is_head_checked,
        "missing_values": check.missing_values,
        "missing_notes": check.missing_notes,
    }
    lines = [
        f"{result.events} events of {one_line(header.agent_id) or 'all agents'} up to commit"
        f" {result.through}: all hashes match" + (f" {witness.path}" if witness else "")
    ]
    if not check.is_head_checked:
        lines.append(f"unchecked: the file's head, at commit {header.commit_ts}")
    if check.missing_values:
        values = counted(check.missing_values, "value")
        lines.append(f"unchecked: {values} that the file leaves out as erased or trimmed")
    if check.missing_notes:
        lines.append(f"unchecked: {counted(check.missing_notes, 'note')} that an erasure removed")
    if witness is None:
        lines.append("Anyone can recompute these hashes. To rule out a forgery, add --witness.")
    if settings.json or result.ok:
        settings.show(document | result.to_dict(), "\n".join(lines))
    if not result.ok:
        output.fail(f"{path}: commit {result.bad_commit_ts}: {result.fault}")


# -- The cluster and a witness


def _verify_with_witness(settings: Settings, witness: Witness, kept: KeptNamespaces) -> None:
    client = settings.client
    # Before the head is read, so that whatever a deleted rule has trimmed is trimmed by then.
    rule_fault = kept.rule_fault(client)
    # Read under the witness's lock, so no other run can have added a later commit.
    head = client.head()
    # A hash covers only the digests of the values. The nodes check the values against those.
    results = _compare_all(partial(_hash_at, client), _check_nodes(client, ""))
    with witness.temporary_file() as new_hashes:
        outcome = _compare_with_witness(client, witness, kept, results, head, new_hashes)
        if rule_fault:
            outcome = outcome._replace(fault=f"{rule_fault}\n{outcome.fault}".strip())
        if not outcome.fault and not any(result.fault for result in results):
            # In this order, a kill leaves no witnessed commit uncounted, and no counts without a
            # witness.
            witness.create(head.cluster_id)
            kept.save()
            witness.append(new_hashes, head.cluster_id)
            outcome = outcome._replace(
                appended=True,
                created=witness.is_new,
                kept=kept.reports(),
                is_vouching=kept.is_vouching,
            )
    _show(settings, results, outcome)


def _compare_with_witness(
    client: Statehouse,
    witness: Witness,
    kept: KeptNamespaces,
    results: list[NodeResult],
    head: Head,
    new_hashes: IO[bytes],
) -> WitnessResult:
    nodes = [result for result in results if not result.fault]
    has_met_trimmed = any(node.verification and node.verification.trimmed for node in nodes)
    # Nodes with the same head have the same history, but only back to the last trimmed range.
    if witness.is_new or not has_met_trimmed:
        nodes = nodes[:1]
    counts = None
    for node in nodes:
        tally = kept.new_tally()
        try:
            with closing(_links_of(client, node, head.commit_ts)) as links:
                commits = in_time_order(links, tally.add)
                own_counts = witness.compare(commits, None if counts else new_hashes)
        except HistoryRewrittenError as error:
            fault = f"{node.name} at {node.address}: {error}.\n{_advice(client, witness)}"
            return WitnessResult(witness.path, fault=fault, bad_commit_ts=error.commit_ts)
        if loss := kept.lost_commits(tally):
            fault = f"{node.name} at {node.address}: {loss}.\n{_advice(client, witness)}"
            return WitnessResult(witness.path, fault=fault)
        if counts is None and (loss := kept.adopt(tally, client, head.commit_ts)):
            return WitnessResult(witness.path, fault=f"{loss}.\n{_advice(client, witness)}")
        counts = counts or own_counts
    has_met_trimmed = has_met_trimmed or bool(counts and counts.trimmed)
    return WitnessResult(witness.path, counts, has_met_trimmed=has_met_trimmed)


def _links_of(client: Statehouse, node: NodeResult, through: int) -> Generator[Link, None, None]:
    with output.live_line() as show:
        links = client.integrity._links(node.address, through)  # noqa: SLF001
        for count, link in enumerate(links):
            if count % _PROGRESS_LINKS == 0:
                show(f"{node.name}: witnessing commit {link.last:,} of {through:,}")
            yield link


def _advice(client: Statehouse, witness: Witness) -> str:
    """Say how to go on after a mismatch. A forger controls what the cluster says of itself."""
    sentences = []
    with suppress(StatehouseError):
        status = client.cluster.status()
        if witness.cluster_id not in ("", status.cluster_id):
            sentences.append(
                f"The cluster claims the id {status.cluster_id}, and the witness was created for"
                f" {witness.cluster_id}."
            )
        if status.restored_from:
            sentences.append(
                f"The cluster claims a restore or recovery at commit {status.restored_at}."
            )
    sentences.append(
        "Keep the witness as evidence, and find out who changed the history. If you accept the"
        " change, start a new witness in another file."
    )
    return "\n".join(sentences)


# -- The nodes


def _check_nodes(client: Statehouse, agent: str) -> list[NodeResult]:
    members = client.cluster.status().members
    if not members:
        raise click.ClickException("the node has not joined a cluster yet; connect to another one")
    return [check_node(client, agent, node.name, node.client_address) for node in members]


def _hash_at(client: Statehouse, address: str, commit_ts: int) -> bytes:
    return client.head(commit_ts, address=address).chain_hash


def report(settings: Settings, results: list[NodeResult], hash_at: HashAt, agent: str = "") -> None:
    """Compare the nodes that passed their own check, print all results, and exit 1 on a fault."""
    results = _compare_all(hash_at, results)
    has_events = any(verification.events for verification in _passed(results))
    if agent and not has_events and not any(result.fault for result in results):
        settings.require_agent(agent)
    _show(settings, results)


def _passed(results: list[NodeResult]) -> list[Verification]:
    """Return the reports of the nodes that passed their own check."""
    reports = [result.verification for result in results if result.verification]
    return [verification for verification in reports if verification.finished and verification.ok]


def _compare_all(hash_at: HashAt, results: list[NodeResult]) -> list[NodeResult]:
    # A lagging node must not keep the others from being compared beyond its last commit.
    for commit_ts in sorted({verification.through for verification in _passed(results)}):
        results = _compare(hash_at, results, commit_ts)
    return results


def _show(
    settings: Settings, results: list[NodeResult], witness: WitnessResult | None = None
) -> None:
    compared_at = min((verification.through for verification in _passed(results)), default=0)
    faults = [f"{node.name} at {node.address}: {node.fault}" for node in results if node.fault]
    if witness and witness.fault:
        faults.append(witness.fault)
    if settings.json:
        nodes = [result.to_dict() for result in results]
        document = {"ok": not faults, "compared_at": compared_at, "nodes": nodes}
        output.json_document(document | ({"witness": witness.to_dict()} if witness else {}))
    else:
        rows = [_row(result) for result in results]
        output.table(("NAME", "ADDRESS", "EVENTS", "THROUGH", "CHAIN", "RESULT"), rows)
        if not faults:
            output.line(_agreement(results, compared_at))
        if witness:
            output.line(str(witness))
    if faults:
        output.fail("\n".join(faults))
    _note_trimmed(results)


def _agreement(results: list[NodeResult], compared_at: int) -> str:
    if trimmed := max(verification.trimmed for verification in _passed(results)):
        return (
            f"all {len(results)} nodes hold the same head at commit {compared_at}; {trimmed} of"
            " its events are trimmed, and only a witness can vouch for those before them"
        )
    return f"all {len(results)} nodes hold the same history up to commit {compared_at}"


def _note_trimmed(results: list[NodeResult]) -> None:
    """Warn of nodes that have trimmed more than others. All should converge on the same count."""
    counts = {result.name: result.verification.trimmed for result in results if result.verification}
    outliers = [name for name, count in counts.items() if count > min(counts.values())]
    if outliers:
        output.note(
            f"{', '.join(outliers)} has trimmed more events than other nodes; verify again when "
            "trimming has finished. If the difference remains, events were removed from its files: "
            "replace the node"
        )


def check_node(client: Statehouse, agent: str, name: str, address: str) -> NodeResult:
    """Ask one node to verify its own history."""
    last: Verification | None = None
    try:
        # The history may pass although a file is corrupt, because it need not be in that file.
        if corruption := client.cluster.status(address).corruption:
            return NodeResult(name, address, None, f"{corruption}. {REPLACE_CORRUPT_MEMBER}")
        with output.live_line() as show:
            for last in client.integrity.verify(agent, address=address):
                show(f"{name}: {_progress(last)}")
    except StatehouseError as error:
        return NodeResult(name, address, last, f"not verified: {error}")
    if last is None or not last.finished:
        return NodeResult(name, address, last, "verification ended early")
    if last.bad_commit_ts is not None:
        fault = f"commit {last.bad_commit_ts}: {last.fault}"
        return NodeResult(name, address, last, fault, last.bad_commit_ts)
    return NodeResult(name, address, last, "")


def _progress(step: Verification) -> str:
    if step.records:
        return f"{step.events:,} events checked; checking values, {step.records:,} so far"
    return f"{step.events:,} events checked, up to commit {step.through}"


def _compare(hash_at: HashAt, results: list[NodeResult], commit_ts: int) -> list[NodeResult]:
    """Fail each remaining node whose chain hash at `commit_ts` differs from the most common one."""
    hashes = {
        result.name: hash_at(result.address, commit_ts)
        for result in results
        if not result.fault and result.verification and result.verification.through >= commit_ts
    }
    if len(set(hashes.values())) <= 1:
        return results
    most_common_hash, _ = Counter(hashes.values()).most_common(1)[0]
    reference = next(result for result in results if hashes.get(result.name) == most_common_hash)
    return [
        result
        if hashes.get(result.name, most_common_hash) == most_common_hash
        else _find_divergence(hash_at, result, reference, commit_ts)
        for result in results
    ]


def _find_divergence(
    hash_at: HashAt, result: NodeResult, reference: NodeResult, commit_ts: int
) -> NodeResult:
    # Bisect: each hash covers all earlier events, so chains that have diverged never match again.
    last_equal, first_different = 0, commit_ts
    while first_different - last_equal > 1:
        middle = (last_equal + first_different) // 2
        hashes = {hash_at(node.address, middle) for node in (result, reference)}
        last_equal, first_different = (
            (middle, first_different) if len(hashes) == 1 else (last_equal, middle)
        )
    fault = f"commit {first_different} differs from the event on {reference.name}"
    return result._replace(fault=fault, bad_commit_ts=first_different)


def _row(result: NodeResult) -> tuple[object, ...]:
    outcome = "failed" if result.fault else "ok"
    verification = result.verification
    if verification is None:
        return (result.name, result.address, "-", "-", "-", outcome)
    chain = verification.chain_hash.hex()[:12]
    return (result.name, result.address, verification.events, verification.through, chain, outcome)
