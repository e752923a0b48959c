"""`secure`: make the certificates of a cluster, its nodes and its users."""

from __future__ import annotations

import re
import time
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from statehouse._ca import FIRST_ADMIN, Authority, AuthorityRefused
from statehouse.cli import output
from statehouse.errors import StatehouseError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from statehouse._sync.client import Statehouse
    from statehouse.models.cluster import Member

_LOADING_S = 3.0
"""Nodes look once a second whether they have new certificates."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")

folder_option = click.option(
    "--folder",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("secure"),
    show_default=True,
    help="Where the authority of the cluster is.",
)
days_option = click.option(
    "--days",
    type=click.IntRange(1, 3650),
    default=365,
    show_default=True,
    help="How long it counts.",
)


@click.group()
def secure() -> None:
    """Make certificates, by which nodes and users are known.

    The folder holds the key of the cluster's authority, ca.key. Whoever has it can make nodes and
    users: keep it away from the nodes.
    """
    try:
        import cryptography  # noqa: F401  # a client alone does without it
    except ImportError:
        raise click.ClickException(
            "certificates are made with another package: pip install cryptography"
        ) from None


@secure.command()
@click.argument("nodes", nargs=-1, required=True, metavar="NAME=HOST[,HOST]...")
@click.option("--port", type=click.IntRange(1, 65535), default=50051, help="Where clients connect.")
@folder_option
@days_option
def init(nodes: tuple[str, ...], port: int, folder: Path, days: int) -> None:
    """Make an authority, and files for each node and the user admin.

    HOST is what clients connect to: an address or a name; several if there are.
    """
    hosts = dict(map(_node, nodes))
    if len(hosts) < len(nodes):
        raise click.UsageError("a node is there twice; if it has several hosts: NAME=HOST,HOST")
    with _refusals(f"; to add a node: statehousectl secure node {nodes[0]}"):
        Authority.create(folder, hosts, port, _now(), days)
    first = next(iter(hosts))
    output.line(
        f"Copy each node's folder to its machine, for example {folder / first}, and start it with\n"
        f"  statehoused --secure {first} ...\n"
        f"Clients need one file:\n  export STATEHOUSE_CREDENTIALS={folder / 'admin.toml'}\n"
        f"Keep {folder / 'ca.key'} away from the nodes."
    )


@secure.command("node")
@click.argument("node", metavar="NAME=HOST[,HOST]...")
@folder_option
@days_option
def make_node(node: str, folder: Path, days: int) -> None:
    """Make the folder of a further node, or make that of a node again."""
    name, hosts = _node(node)
    with _refusals():
        Authority(folder, _now(), days).add_node(name, hosts)
    _say_where(folder, [name])


@secure.command("user")
@click.argument("name")
@folder_option
@days_option
def make_user(name: str, folder: Path, days: int) -> None:
    """Make the credentials of a user: one file, all that a client needs.

    What NAME may do is said by `statehousectl access`; events say who did what.
    """
    user = _checked(name)
    with _refusals():
        Authority(folder, _now(), days).make_user(user)
    _say_where(folder, [user])


@secure.command("admin")
@folder_option
@days_option
def make_admin(folder: Path, days: int) -> None:
    """Make a new token for the user admin. For a cluster whose admins have lost theirs.

    It counts once a node finds `first-admin` in its folder. The old ones stay until revoked.
    """
    with _refusals():
        authority = Authority(folder, _now(), days)
        authority.make_admin()
    for name in authority.nodes():
        output.line(f"copy {folder / name / FIRST_ADMIN} to the machine of {name}")
    _say_where(folder, ["admin"])


@secure.command()
@click.argument("names", nargs=-1)
@folder_option
@days_option
def renew(names: tuple[str, ...], folder: Path, days: int) -> None:
    """Make new certificates for these nodes and users. Without NAMES: for all that are here.

    Copy them over the old ones: nodes and clients load them without a restart.
    """
    with _refusals():
        authority = Authority(folder, _now(), days)
        known = list(dict.fromkeys([*authority.nodes(), *authority.users()]))
        for name in names:
            if name not in known:
                raise AuthorityRefused(f"{folder} has no {name}; it has {', '.join(known)}")
        for name in names or known:
            authority.renew(name)
    _say_where(folder, names or known)
    if authority.ends_early:
        output.note(f"these end with their authority on {authority.ends_early}: secure new-ca")


@secure.command("new-ca")
@click.option("--finish", is_flag=True, help="The second step: trust the old authority no more.")
@folder_option
@days_option
def new_ca(finish: bool, folder: Path, days: int) -> None:
    """Replace the authority, in two steps and without a pause.

    First make a new one and new certificates, and copy them to all nodes and users, in any order;
    the old authority still counts. Then, with --finish, it does not, and all get their files again.
    """
    with _refusals():
        authority = Authority(folder, _now(), days)
        if finish:
            if not authority.is_replacing:
                raise AuthorityRefused(
                    f"{folder} trusts no authority but the present one: if --finish was given "
                    "before, copy what it made; else begin without --finish"
                )
            _check_members(authority)
            authority.retire_old()
        else:
            authority = authority.succeed()
            authority.renew_all()
    _say_where(folder, [*authority.nodes(), *authority.users()])
    if not finish:
        output.line("when all have theirs: statehousectl secure new-ca --finish")


def _check_members(authority: Authority) -> None:
    """AuthorityRefused unless every member shows a certificate of the new authority."""
    from statehouse._sync.client import Statehouse

    give_up_at_s = time.monotonic() + _LOADING_S
    with Statehouse(credentials=authority.folder / "admin.toml") as client:
        status = client.cluster.status()
        if not status.leader_name:
            raise AuthorityRefused(
                f"{status.name} knows no leader, so its list of members may be incomplete; nothing "
                "was changed: run this again when `cluster status` succeeds"
            )
        for member in status.members:
            while _issuer(client, member) != authority.name:
                if time.monotonic() > give_up_at_s:
                    raise AuthorityRefused(
                        f"{member.name} still has a certificate of the old authority: copy "
                        f"{authority.folder / member.name} there; if it is there, the log of "
                        f"{member.name} says why it is not in use"
                    )
                time.sleep(0.1)


def _issuer(client: Statehouse, member: Member) -> str:
    try:
        return client.cluster.status(member.client_address).certificate_issuer
    except StatehouseError as error:
        raise AuthorityRefused(
            f"{member.name} does not say which certificate it has: {error}; start it, or remove it "
            "from the cluster"
        ) from None


def _say_where(folder: Path, names: Iterable[str]) -> None:
    for name in dict.fromkeys(names):
        if (folder / name).exists():
            output.line(f"copy {folder / name} to the machine of {name}")
        if (folder / f"{name}.toml").exists():
            output.line(f"give {folder / name}.toml to {name}, and to nobody else")


@contextmanager
def _refusals(more: str = "") -> Iterator[None]:
    try:
        yield
    except AuthorityRefused as error:
        raise click.ClickException(f"{error}{more}") from None
    except OSError as error:
        raise click.ClickException(f"{error.filename}: {error.strerror}") from None


def _now() -> datetime:
    return datetime.fromtimestamp(time.time_ns() // 10**9, UTC)


def _node(text: str) -> tuple[str, list[str]]:
    name, equals, hosts = text.partition("=")
    names = [host.strip().strip("[]") for host in hosts.split(",") if host.strip()]
    if not equals or not names:
        raise click.BadParameter(f"{text!r} is not NAME=HOST")
    for host in names:
        if not re.fullmatch(r"[A-Za-z0-9.:_-]{1,253}", host) or (host.count(":") == 1):
            raise click.BadParameter(f"{host!r} is no host; give it without a port")
    return _checked(name), names


def _checked(name: str) -> str:
    if not _NAME.fullmatch(name):
        raise click.BadParameter(
            f"{name!r} is no name; use up to 63 letters, digits, dots, dashes, underscores"
        )
    return name
