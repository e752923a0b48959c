"""Defines the options of a node, and the commands for a cluster that cannot start by itself."""

from __future__ import annotations

import dataclasses
import json
import os
import socket
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click
from statehouse._backup_format import BackupError
from statehouse._ca import CAError, CertificateAuthority
from statehouse._x509 import CA_DAYS
from statehouse_cluster import recovery
from statehouse_cluster.disk.identity import IdentityError
from statehouse_cluster.disk.record import JournalCorruptError
from statehouse_cluster.membership.bootstrap_rules import BootstrapError
from statehouse_cluster.network.cert_identity import IdentityPatterns
from statehouse_cluster.network.certificates import CertificateError, NodeCertificates

from statehouse_server import addresses, config, process
from statehouse_server.logs import Log
from statehouse_server.recovery import force_new_cluster as new_cluster
from statehouse_server.recovery import restore as restoring
from statehouse_server.recovery.repeat_erasures import read_list
from statehouse_server.storage.table_rows import StoreFailedError, StoreOpenError

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from statehouse_server.core.codec import Head

_log = Log("certificates")

_EPOCH_MAX = 2**52
"""Epochs stay exact where JSON numbers are floats."""

_REFUSALS = (
    BackupError,
    CertificateError,
    BootstrapError,
    IdentityError,
    JournalCorruptError,
    OSError,
    StoreFailedError,
    StoreOpenError,
    new_cluster.RecoveryRefused,
    recovery.DivergedError,
)


def settings(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds an option for each setting, and --config; options that are not given stay None."""
    command = click.option(
        "--config",
        "file",
        type=click.Path(dir_okay=False, path_type=Path),
        envvar="STATEHOUSE_CONFIG",
        help="A TOML file of settings, named as in --print-config. [STATEHOUSE_CONFIG]",
    )(command)
    for setting in reversed(dataclasses.fields(config.NodeConfig)):
        is_switch = isinstance(setting.default, bool)
        command = click.option(
            setting.metadata["flag"],
            setting.name,
            default=None,
            is_flag=is_switch,
            flag_value=True if is_switch else None,
            help=f"{setting.metadata['text']} [{setting.metadata['variable']}]",
        )(command)
    return command


def load(file: Path | None, flags: Mapping[str, object]) -> config.Effective:
    """The settings in effect; click shows what is wrong with them, with exit code 1."""
    given = {name: value for name, value in flags.items() if value is not None}
    try:
        return config.load(given, os.environ, file)
    except config.ConfigError as error:
        raise click.ClickException(str(error)) from None


def shown(effective: config.Effective) -> str:
    """Formats settings as TOML, each with its source as a comment."""
    lines = []
    for setting in dataclasses.fields(config.NodeConfig):
        value = getattr(effective.config, setting.name)
        lines.append(f"{setting.name} = {as_toml(value)}  # {effective.sources[setting.name]}")
    return "\n".join(lines)


def as_toml(value: object) -> str:
    """Formats the value of a setting."""
    if isinstance(value, int | float):
        return json.dumps(value)
    if isinstance(value, Mapping):
        pairs = ", ".join(f"{json.dumps(name)} = {as_toml(item)}" for name, item in value.items())
        return f"{{ {pairs} }}" if pairs else "{}"
    return json.dumps(str(value))


def secured(settings: config.NodeConfig) -> config.NodeConfig:
    """The settings of a node, with certificates that it makes now if it secures itself.

    It is an authority of its own then, with a folder as `statehousectl cert init` makes it.
    """
    if not settings.secures_itself:
        return settings
    folder = settings.data_dir / new_cluster.OWN_AUTHORITY
    address = addresses.parse(settings.advertise or settings.listen, port_zero=True)
    hosts = [address.host]
    if address.is_wildcard():
        hosts = ["localhost", address.host, socket.gethostname()]
    now = datetime.fromtimestamp(time.time_ns() // 10**9, UTC)
    try:
        if not folder.exists():
            CertificateAuthority.create(folder, {settings.name: hosts}, address.port, now, CA_DAYS)
        elif (folder / "ca.key").exists():  # An operator may have taken it away.
            # The node may have another address than before.
            CertificateAuthority(folder, now, CA_DAYS).issue_node(settings.name, hosts)
    except CAError as error:
        raise CertificateError(str(error)) from None
    _log.info("This node secures itself; clients need", credentials=folder / "admin.toml")
    return dataclasses.replace(settings, secure=str(folder / settings.name))


def certificates(settings: config.NodeConfig) -> NodeCertificates | None:
    """The certificates of a node, if it has some; raises CertificateError."""
    if not settings.secure:
        return None
    address = addresses.parse(settings.advertise or settings.listen, port_zero=True)
    hosts = [] if address.is_wildcard() else [address.host]
    try:
        names = IdentityPatterns(settings.names)
    except ValueError as error:
        raise config.ConfigError(f"names: {error}") from None
    folder = Path(settings.secure)
    return NodeCertificates(folder, settings.name, hosts, _log.info, _log.warning, names)


_after_epoch_option = click.option(
    "--after-epoch",
    type=click.IntRange(0, _EPOCH_MAX),
    default=0,
    metavar="EPOCH",
    help="The highest epoch of any earlier cluster with this data. Fencing tokens are above it, "
    "whatever the clock says.",
)


@click.command()
@click.option(
    "--from",
    "source",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    required=True,
    help="The data directory of a stopped member; it is only read.",
)
@click.option("--new-cluster", is_flag=True, help="Make the new cluster in --data.")
@click.option(
    "--although-removed", is_flag=True, help="Also from a node that is recorded as removed."
)
@click.option(
    "--without-log", is_flag=True, help="Leave out a damaged log: what only it has is lost."
)
@_after_epoch_option
@settings
def recover(
    source: Path,
    new_cluster: bool,
    although_removed: bool,
    without_log: bool,
    after_epoch: int,
    file: Path | None,
    **flags: object,
) -> None:
    """Shows what a member of a lost cluster holds; --new-cluster makes a cluster of one from it.

    For a cluster that has lost a majority of its members for good. The settings are those of the
    new node: --data is a new directory, and --peer-listen lets the new cluster grow.
    """
    process.prepare()
    try:
        survivor = _examine(source, without_log)
        if flags.get("name") is None and file is None:
            flags["name"] = survivor.identity.name
        settings = load(file, flags).config
        _check_lost(survivor, settings)
        if new_cluster:
            _check_removed(survivor, although_removed)
            _make_cluster(source, settings, without_log, after_epoch)
        else:
            click.echo(
                "If most members still have their disks, start them: nothing is lost then. Else "
                "look at every disk that is left, and recover from the log with the highest term, "
                "of equal terms the highest entry: the same command with --new-cluster and --data "
                "NEW."
            )
    except _REFUSALS as error:
        raise click.ClickException(str(error)) from None


def _examine(source: Path, without_log: bool) -> new_cluster.Survivor:
    """Shows what a member's directory holds."""
    survivor = new_cluster.examine(source, without_log=without_log)
    identity, names = survivor.identity, ", ".join(member.name for member in survivor.members)
    click.echo(f"{identity.name} of cluster {identity.cluster_id}, which had the members {names}")
    click.echo(f"last commit:  {_shown(survivor.head)}")
    click.echo(f"end of log:   entry {survivor.log_index} of term {survivor.log_term}")
    return survivor


def _check_lost(survivor: new_cluster.Survivor, settings: config.NodeConfig) -> None:
    """RecoveryRefused if the cluster is not lost."""
    if remark := new_cluster.check_lost(survivor, certificates(settings)):
        click.echo(remark)
    if len(survivor.members) > 1:
        click.echo("Lost is what the others committed later; only their disks could tell how much.")


def _check_removed(survivor: new_cluster.Survivor, although_removed: bool) -> None:
    name = survivor.identity.name
    if survivor.identity.removed and not although_removed:
        raise new_cluster.RecoveryRefused(
            f"{name} is recorded as removed, so its cluster may have gone on without it: recover "
            "from the disk of a member. If there is none, give --although-removed"
        )


def _make_cluster(
    source: Path, settings: config.NodeConfig, without_log: bool, after_epoch: int
) -> None:
    cluster = new_cluster.make_cluster(
        source,
        settings.data_dir,
        without_log=without_log,
        after_epoch=after_epoch,
        **_sole_member(settings),
    )
    click.echo(
        f"{_described(settings, cluster)}\n{source} is as it was. Never start an old member again."
    )


def _sole_member(settings: config.NodeConfig) -> dict[str, Any]:
    """The only member of a new cluster; RecoveryRefused if clients would not find it."""
    client_address = settings.advertise or settings.listen
    address = addresses.parse(client_address, port_zero=True)
    if address.is_wildcard() or not address.port:
        raise new_cluster.RecoveryRefused(
            f"clients cannot be sent to {client_address}, and the new cluster remembers it: give "
            "--listen or --advertise the address they will find this node at"
        )
    return {
        "name": settings.name,
        "peer_address": settings.peer_address,
        "client_address": client_address,
        "now_us": _now_us,
    }


def _described(settings: config.NodeConfig, cluster: new_cluster.NewCluster) -> str:
    then = (
        ", then add members with empty data directories."
        if settings.peer_address
        else ". It takes no members, for it has no address for peers: to add some, make it again "
        "with --peer-listen."
    )
    return (
        f"{settings.data_dir.absolute()} holds {settings.name}, the only member of the new cluster "
        f"{cluster.cluster_id}, up to commit {_shown(cluster.head)}\n"
        f"Its fencing tokens have epoch {cluster.epoch}: keep that for --after-epoch next time.\n"
        f"Start {settings.name} with these settings{then}"
    )


def _point(text: str) -> int | datetime:
    if text.isascii() and text.isdigit():
        return int(text)
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise click.BadParameter(f"{text!r} is no commit_ts and no time") from None
    if moment.tzinfo is None:
        raise click.BadParameter(f"{text!r} has no time zone: end it with Z or one like +02:00")
    return moment


@click.command()
@click.argument(
    "backup", metavar="FILE", type=click.Path(exists=True, dir_okay=False, path_type=Path)
)
@click.option(
    "--at",
    type=_point,
    metavar="POINT",
    help="The last commit to restore, or a time in ISO 8601; default: all.",
)
@click.option(
    "--erased",
    "erasures",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="LIST",
    help="What `statehousectl -o json erase` wrote since the backup; it is erased again.",
)
@click.option("--no-erasures", is_flag=True, help="Nothing was erased since the backup.")
@_after_epoch_option
@settings
def restore(
    backup: Path,
    at: int | datetime | None,
    erasures: Path | None,
    no_erasures: bool,
    after_epoch: int,
    file: Path | None,
    **flags: object,
) -> None:
    """Makes a new cluster of one node from a backup FILE, with its whole history.

    The settings are those of the node: --data is a new directory, and --peers or --peer-listen let
    the cluster grow. The node and the cluster the backup is of never speak with each other.
    """
    if no_erasures == (erasures is not None):
        raise click.UsageError(
            "what was erased since the backup would be back: give --erased with a list of it, or "
            "--no-erasures if there is none"
        )
    process.prepare()
    settings = load(file, flags).config
    try:
        missing = read_list(erasures) if erasures else []
        cluster = restoring.restore(
            backup,
            settings.data_dir,
            at=at,
            erasures=missing,
            after_epoch=after_epoch,
            warn=lambda line: click.echo(f"Warning: {line}", err=True),
            **_sole_member(settings),
        )
    except _REFUSALS as error:
        raise click.ClickException(str(error)) from None
    click.echo(
        f"{_described(settings, cluster)}\n"
        "If nodes of the old cluster still run, stop them first: clients would write to both."
    )


def _now_us() -> int:
    return time.time_ns() // 1000


def _shown(head: Head) -> str:
    if not head.commit_ts:
        return "none"
    moment = datetime.fromtimestamp(head.committed_at_us / 1e6, UTC)
    age_s = max(0, _now_us() - head.committed_at_us) // 1_000_000
    hours, minutes = age_s // 3600, age_s % 3600 // 60
    return f"{head.commit_ts} of {moment:%Y-%m-%d %H:%M:%SZ}, {hours} h {minutes} min ago"
