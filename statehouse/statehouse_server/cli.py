"""The options of `statehoused`, and its disaster recovery commands `recover` and `restore`."""

import dataclasses
import json
import os
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click
from statehouse._shared.backup import erasure_log
from statehouse._shared.backup.backup_format import BackupError
from statehouse._shared.backup.backup_stream import locate
from statehouse._shared.backup.erasure_export import ErasureExport
from statehouse._shared.ca import CAError, CertificateAuthority
from statehouse._shared.command_line import TEXT_OR_EMPTY, Command, PastedOption, UserPath
from statehouse._shared.extras import MissingDependencyError
from statehouse._shared.progress import progress
from statehouse._shared.replicated.name_boundary import pattern
from statehouse._shared.x509 import CA_DAYS
from statehouse_cluster import addresses, recovery
from statehouse_cluster.disk.identity import IdentityError
from statehouse_cluster.disk.record import JournalCorruptError
from statehouse_cluster.membership.bootstrap_rules import BootstrapError
from statehouse_cluster.network.cert_identity import IdentityPatterns
from statehouse_cluster.network.certificates import CertificateError, NodeCertificates

from statehouse_server import config, process
from statehouse_server.core.codec import Head
from statehouse_server.core.system_records import Rule
from statehouse_server.logs import Log
from statehouse_server.recovery import force_new_cluster
from statehouse_server.recovery.erasures import Repeated
from statehouse_server.recovery.errors import RecoveryError
from statehouse_server.recovery.policy import RepeatedPolicy
from statehouse_server.recovery.restore import restore as restore_backup
from statehouse_server.storage.table_rows import StoreFailedError, StoreOpenError

_log = Log("certificates")

_HOUR_US = 60 * 60 * 1_000_000

_EPOCH_MAX = 2**52
"""Keeps epochs exact for JSON parsers that use floats."""

_EXPECTED_ERRORS = (
    BackupError,
    CertificateError,
    BootstrapError,
    IdentityError,
    JournalCorruptError,
    MissingDependencyError,
    OSError,
    StoreFailedError,
    StoreOpenError,
    RecoveryError,
    recovery.DivergedError,
)


def settings(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --config and an option for each setting. Options that are not passed are None."""
    command = click.option(
        "--config",
        "file",
        type=UserPath(dir_okay=False, path_type=Path),
        cls=PastedOption,
        envvar="STATEHOUSE_CONFIG",
        help="TOML configuration file, with the keys of --print-config. [STATEHOUSE_CONFIG]",
    )(command)
    defaults = config.NodeConfig()
    for setting in reversed(dataclasses.fields(config.NodeConfig)):
        attributes: dict[str, Any] = {}
        if isinstance(setting.default, bool):
            attributes = {"is_flag": True, "flag_value": True}
        elif getattr(defaults, setting.name) in ("", {}):
            # This setting is off by default. An empty value turns it off again if the environment
            # or the file has set it.
            attributes = {"type": TEXT_OR_EMPTY}
        command = click.option(
            setting.metadata["flag"],
            setting.name,
            default=None,
            metavar=setting.metadata["metavar"],
            help=f"{setting.metadata['text']} [{setting.metadata['variable']}]",
            **attributes,
        )(command)
    return command


def load(file: Path | None, flags: Mapping[str, object]) -> config.EffectiveConfig:
    """Load the effective settings. An invalid setting exits with code 1."""
    explicit_flags = {name: value for name, value in flags.items() if value is not None}
    try:
        return config.load(explicit_flags, os.environ, file)
    except config.ConfigError as error:
        raise click.ClickException(str(error)) from None


def format_config(effective: config.EffectiveConfig) -> str:
    """Format settings as TOML, each with its source as a comment."""
    lines = []
    for setting in dataclasses.fields(config.NodeConfig):
        value = getattr(effective.config, setting.name)
        lines.append(f"{setting.name} = {as_toml(value)}  # {effective.sources[setting.name]}")
    return "\n".join(lines)


def as_toml(value: object) -> str:
    """Format a setting's value as TOML."""
    if isinstance(value, int | float):
        return json.dumps(value)
    if isinstance(value, Mapping):
        pairs = ", ".join(f"{json.dumps(name)} = {as_toml(item)}" for name, item in value.items())
        return f"{{ {pairs} }}" if pairs else "{}"
    return json.dumps(str(value))


def with_certificates(settings: config.NodeConfig) -> config.NodeConfig:
    """Return the settings, after generating certificates if `generates_certificates` is true.

    The node then acts as its own CA, with the directory layout of `statehousectl cert init`.
    """
    if not settings.generates_certificates:
        return settings
    directory = settings.data_dir / force_new_cluster.OWN_CA_DIRECTORY
    address = addresses.parse(settings.advertise or settings.listen, port_zero=True)
    hosts = [address.host]
    if address.is_wildcard():
        hosts = ["localhost", address.host, socket.gethostname()]
    now = datetime.fromtimestamp(time.time_ns() // 10**9, UTC)
    try:
        if not directory.exists():
            CertificateAuthority.create(
                directory, {settings.name: hosts}, address.port, now, CA_DAYS
            )
        elif (directory / "ca.key").exists():  # An operator may have moved it offline.
            # Reissue the certificate, because the address may have changed.
            CertificateAuthority(directory, now, CA_DAYS).issue_node(settings.name, hosts)
    except CAError as error:
        raise CertificateError(str(error)) from None
    _log.info("Using self-generated certificates", credentials=directory / "admin.toml")
    return dataclasses.replace(settings, certs_dir=str(directory / settings.name))


def certificates(settings: config.NodeConfig) -> NodeCertificates | None:
    """Load the node's certificates, or return None without TLS. Raises CertificateError."""
    if not settings.certs_dir:
        return None
    address = addresses.parse(settings.advertise or settings.listen, port_zero=True)
    hosts = [] if address.is_wildcard() else [address.host]
    try:
        patterns = IdentityPatterns(settings.cert_name_patterns)
    except ValueError as error:
        raise config.ConfigError(f"cert_name_patterns: {error}") from None
    directory = Path(settings.certs_dir)
    return NodeCertificates(directory, settings.name, hosts, _log.info, _log.warning, patterns)


_after_epoch_option = click.option(
    "--after-epoch",
    type=click.IntRange(0, _EPOCH_MAX),
    default=0,
    metavar="EPOCH",
    help="Highest epoch of any earlier cluster with this data. New fencing tokens exceed it, even "
    "if the clock is wrong.",
)
_erased_option = click.option(
    "--erased",
    "erasures",
    metavar="LOG",
    help="The file or URL that `statehousectl erasures` wrote. Its erasures and revocations are "
    "repeated, and its retention rules unless they trim more.",
)
_no_erasures_option = click.option(
    "--no-erasures", is_flag=True, help="Confirm that nothing was erased after this data ends."
)


def _require_erasures(erasures: str | None, no_erasures: bool, risk: str) -> None:
    if no_erasures == (erasures is not None):
        raise click.UsageError(
            f"{risk}: pass --erased with the log that `statehousectl erasures` writes, or "
            "--no-erasures if there were none"
        )


def _read_erasures(erasures: str | None) -> list[ErasureExport]:
    return [] if erasures is None else erasure_log.read(locate(erasures), _warn)


@click.command(cls=Command)
@click.option(
    "--from",
    "source",
    type=UserPath(exists=True, file_okay=False, path_type=Path),
    required=True,
    help="Data directory of a stopped member. It is not modified.",
)
@click.option("--new-cluster", is_flag=True, help="Create the new cluster in --data.")
@click.option("--allow-removed", is_flag=True, help="Allow recovery from a removed member.")
@click.option(
    "--without-log",
    is_flag=True,
    help="Skip a corrupt or lost Raft log. Commits only in the log are lost.",
)
@_erased_option
@_no_erasures_option
@_after_epoch_option
@settings
def recover(
    source: Path,
    new_cluster: bool,
    allow_removed: bool,
    without_log: bool,
    erasures: str | None,
    no_erasures: bool,
    after_epoch: int,
    file: Path | None,
    **flags: object,
) -> None:
    """Recover from permanent quorum loss.

    Inspects the data directory of a surviving member. With --new-cluster, creates a single-node
    cluster from it. The settings are those of the new node: --data must be a new directory, and
    --peer-listen is required to add members later. If there were other members, --erased or
    --no-erasures is required too.
    """
    process.prepare()
    try:
        survivor = _inspect_survivor(source, without_log)
        if flags.get("name") is None and file is None:
            flags["name"] = survivor.identity.name
        settings = load(file, flags).config
        _check_cluster_is_lost(survivor, settings)
        if new_cluster:
            _check_removed(survivor, allow_removed)
            if len(survivor.members) > 1:
                risk = "recovering would bring back data whose erasure this member missed"
                _require_erasures(erasures, no_erasures, risk)
            _make_cluster(source, settings, without_log, after_epoch, _read_erasures(erasures))
        else:
            click.echo(
                "If a majority of members still have all their files, start them: no data is lost. "
                "Otherwise inspect every surviving disk and pick the log with the highest term, "
                "then the highest entry. Run this command on it with --new-cluster --data NEW."
            )
    except _EXPECTED_ERRORS as error:
        raise click.ClickException(str(error)) from None


def _inspect_survivor(source: Path, without_log: bool) -> force_new_cluster.Survivor:
    """Print a summary of a member's data directory."""
    survivor = force_new_cluster.examine(source, without_log=without_log)
    identity, names = survivor.identity, ", ".join(member.name for member in survivor.members)
    click.echo(f"{identity.name} of cluster {identity.cluster_id}, which had the members {names}")
    click.echo(f"last commit:  {_format_head(survivor.head)}")
    click.echo(f"end of log:   entry {survivor.log_index} of term {survivor.log_term}")
    if without_log:
        click.echo("Its log is skipped, so these figures describe only its state.")
    return survivor


def _check_cluster_is_lost(
    survivor: force_new_cluster.Survivor, settings: config.NodeConfig
) -> None:
    """Raise RecoveryError if the old cluster may still be running."""
    if warning := force_new_cluster.check_lost(survivor, certificates(settings)):
        click.echo(warning)
    if len(survivor.members) > 1:
        click.echo("Later commits by other members will be lost; only their disks show how many.")


def _check_removed(survivor: force_new_cluster.Survivor, allow_removed: bool) -> None:
    name = survivor.identity.name
    if survivor.identity.removed and not allow_removed:
        raise RecoveryError(
            f"{name} is recorded as removed, so its data may be out of date. Recover from a "
            "current member's disk, or pass --allow-removed if there is none"
        )


def _make_cluster(
    source: Path,
    settings: config.NodeConfig,
    without_log: bool,
    after_epoch: int,
    exports: list[ErasureExport],
) -> None:
    cluster = force_new_cluster.make_cluster(
        source,
        settings.data_dir,
        without_log=without_log,
        after_epoch=after_epoch,
        erasure_log=exports,
        warn=_warn,
        **_sole_member(settings),
    )
    click.echo(
        f"{_describe_cluster(settings, cluster, 'member')}\n"
        f"{source} is unchanged. Never start an old member again."
    )


def _sole_member(settings: config.NodeConfig) -> dict[str, Any]:
    """Describe the new cluster's only member. Raises RecoveryError if clients cannot reach it."""
    client_address = settings.advertise or settings.listen
    address = addresses.parse(client_address, port_zero=True)
    if address.is_wildcard() or not address.port:
        raise RecoveryError(
            f"cannot advertise {client_address}, and the new cluster would store it; set "
            "--listen or --advertise to an address that clients can reach"
        )
    return {
        "name": settings.name,
        "peer_address": settings.advertised_peer_address,
        "client_address": client_address,
        "now_us": _now_us,
    }


def _describe_cluster(
    settings: config.NodeConfig, cluster: force_new_cluster.NewCluster, source: str = "backup"
) -> str:
    next_step = (
        ", then add members with empty data directories."
        if settings.peer_address
        else ". It has no peer address, so members cannot be added; to allow that, create it "
        "again with --peer-listen."
    )
    return (
        f"{_describe_erasures(cluster.erasures)}"
        f"{_describe_policy(cluster.policy, source)}"
        f"{settings.data_dir.absolute()} holds {settings.name}, the only member of the new cluster "
        f"{cluster.cluster_id}, up to commit {_format_head(cluster.head)}\n"
        f"Its fencing tokens have epoch {cluster.epoch}: keep that for --after-epoch next time.\n"
        f"Start {settings.name} with these settings{next_step}"
    )


def _parse_point(text: str) -> int | datetime:
    if text.isascii() and text.isdigit():
        return int(text)
    try:
        timestamp = datetime.fromisoformat(text)
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a valid commit_ts or timestamp") from None
    if timestamp.tzinfo is None:
        raise click.BadParameter(f"{text!r} has no time zone: append Z or an offset like +02:00")
    return timestamp


@click.command(cls=Command)
@click.argument("backup", metavar="FILE")
@click.option(
    "--at",
    type=_parse_point,
    metavar="POINT",
    help="Point-in-time recovery: the last commit_ts to restore, or an ISO 8601 timestamp. "
    "Fails if the backup ends before it. Defaults to the whole backup.",
)
@click.option(
    "--no-retention",
    is_flag=True,
    help="Delete the backup's retention rules, to look into its history. Otherwise they apply "
    "within an hour of the node's start, by today's date.",
)
@_erased_option
@_no_erasures_option
@_after_epoch_option
@settings
def restore(
    backup: str,
    at: int | datetime | None,
    no_retention: bool,
    erasures: str | None,
    no_erasures: bool,
    after_epoch: int,
    file: Path | None,
    **flags: object,
) -> None:
    """Restore a backup FILE, with its history, into a new single-node cluster.

    FILE is a path, an s3://, gs:// or az:// URL, or "-" for stdin. In a pipe, the backups that an
    incremental backup requires follow it.

    The settings are those of the new node: --data must be a new directory, and --peers or
    --peer-listen is required to add members later. The new cluster has its own cluster ID, so it
    never communicates with the original one.

    Credentials that were revoked after --at, or in the log of --erased, stay revoked. Rights that
    were withdrawn after the backup stay withdrawn. Other changes of access are undone, and listed.

    Exits with code 1, although the cluster is restored, if a thread has lost its messages because a
    client of 0.13.0 or earlier pruned or compacted it with erase_on_delete after --at. It also does
    if the backup is older than one of its retention rules allows, since --erased may then be
    incomplete.
    """
    _require_erasures(
        erasures, no_erasures, "restoring would bring back data erased since the backup"
    )
    if backup == erasures == "-":
        raise click.UsageError("only one of FILE and --erased can be standard input")
    process.prepare()
    settings = load(file, flags).config
    try:
        restored = restore_backup(
            locate(backup),
            settings.data_dir,
            at=at,
            keep_rules=not no_retention,
            erasure_log=_read_erasures(erasures),
            after_epoch=after_epoch,
            warn=_warn,
            progress=progress,
            **_sole_member(settings),
        )
    except _EXPECTED_ERRORS as error:
        raise click.ClickException(str(error)) from None
    click.echo(
        f"The backup was taken at {_format_time(restored.manifest.taken_at_us)}.\n"
        f"{_describe_rules(restored.rules, are_deleted=no_retention)}"
        f"{_describe_cluster(settings, restored.cluster)}\n"
        "If nodes of the old cluster still run, stop them first: clients would write to both."
    )
    problems = []
    if restored.outlived_rules:
        problem = (
            "the cluster was restored, but its erasures may be INCOMPLETE. The backup is older "
            "than these retention rules allow. If they trimmed a user's data before that user was "
            "forgotten, the erasure log lacks it, and it is back. Before other clients connect, "
            "repeat every `forget` and other request for erasure since the backup was taken:"
        )
        rules = [_describe_rule(namespace, rule) for namespace, rule in restored.outlived_rules]
        problems.append("\n  ".join([problem, *rules]))
    if restored.emptied:
        problem = (
            f"{len(restored.emptied)} thread(s) have LOST their messages; everything else was "
            "restored. After this point, a client of 0.13.0 or earlier pruned, rolled back, "
            "compacted or deleted them with erase_on_delete, so the backup has only what was "
            "written later. If one was deleted while it had copies, it is the copies that have "
            "lost what they inherited. To keep them, restore a later point, or a backup from "
            "before that call, into another directory:"
        )
        problems.append("\n  ".join([problem, *restored.emptied]))
    if problems:
        raise click.ClickException("\n".join(problems))


def _describe_rules(rules: Sequence[tuple[str, Rule]], *, are_deleted: bool) -> str:
    if not rules:
        return ""
    listing = "".join(f"  {_describe_rule(namespace, rule)}\n" for namespace, rule in rules)
    if are_deleted:
        return f"Deleted {len(rules)} retention rule(s), so the node will trim nothing:\n{listing}"
    return (
        f"Restored {len(rules)} retention rule(s):\n{listing}"
        "They apply within an hour of the node's start, by today's date and not the backup's. To "
        "look into this backup's history, restore it into another directory with "
        "--no-retention.\n"
    )


def _describe_rule(namespace: str, rule: Rule) -> str:
    kept = []
    if rule.versions:
        kept.append(f"the last {rule.versions} version(s) of each key")
    if rule.duration_us:
        hours = rule.duration_us / _HOUR_US
        kept.append(f"the last {hours:g} h" if hours % 24 else f"the last {hours / 24:g} d")
    agents = pattern(rule.agent_prefix, whole_names=rule.whole_names)
    keys = pattern(rule.key_prefix, whole_names=rule.whole_names)
    scope = f"namespace {namespace}, agents {agents}, keys {keys}"
    if rule.deleted:
        return f"{scope}: deleted"
    return f"{scope}: keeps {' and '.join(kept) or 'everything'}"


def _describe_erasures(repeated: Repeated | None) -> str:
    if repeated is None:
        return ""
    export = repeated.last_export
    exported_at = _format_time(int(export.exported_at.timestamp() * 1e6))
    skipped = {
        "that this data does not need, or has already": repeated.already_erased,
        "of agents that this data does not have": repeated.unknown_agent,
        "that would have emptied the threads named above, or their copies": repeated.spared,
    }
    reasons = [f"\n  {count} {reason}" for reason, count in skipped.items() if count]
    return (
        f"Repeated {repeated.count} erasure(s). The erasure log ends at commit {export.through} of "
        f"cluster {export.cluster_id}, at {exported_at}: repeat any later erasures yourself.\n"
        f"Skipped {sum(skipped.values())} erasure(s){':' if reasons else '.'}{''.join(reasons)}\n"
    )


def _describe_policy(policy: RepeatedPolicy | None, source: str) -> str:
    if policy is None:
        return ""
    lines = []
    if policy.is_complete or policy.access_count:
        lines.append(f"Repeated {policy.access_count} revocation(s) and withdrawal(s) of rights.")
    for heading, rules in (
        ("Repeated these later changes of retention rules, which keep more:", policy.rules),
        ("NOT repeated, because they trim more. Repeat those you want:", policy.trimming_rules),
    ):
        if rules:
            lines += [heading, *(f"  {_describe_rule(*rule)}" for rule in rules)]
    if not policy.is_complete:
        lines.append(
            f"{'Otherwise, access' if lines else 'Access'} is that of the {source}, and so are the "
            "retention rules, because no erasure log has all their later changes. Repeat any later "
            "revocations before clients connect."
        )
    return "".join(f"{line}\n" for line in lines)


def _warn(line: str) -> None:
    click.echo(f"Warning: {line}", err=True)


def _now_us() -> int:
    return time.time_ns() // 1000


def _format_head(head: Head) -> str:
    return f"{head.commit_ts} of {_format_time(head.committed_at_us)}" if head.commit_ts else "none"


def _format_time(time_us: int) -> str:
    timestamp = datetime.fromtimestamp(time_us / 1e6, UTC)
    age_s = max(0, _now_us() - time_us) // 1_000_000
    hours, minutes = age_s // 3600, age_s % 3600 // 60
    return f"{timestamp:%Y-%m-%d %H:%M:%SZ}, {hours} h {minutes} min ago"
