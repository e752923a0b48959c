"""The `cert` commands: issue, renew and revoke TLS certificates."""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from statehouse._shared import suggestions, text_files
from statehouse._shared.command_line import Group, UserPath
from statehouse._shared.extras import MissingDependencyError, requires_extra
from statehouse.cli.commands.auth import unrevoked_token_hint
from statehouse.cli.common import output
from statehouse.cli.common.settings import Settings, command, reason_option
from statehouse.errors import StatehouseError
from statehouse.models.cluster import Member

if TYPE_CHECKING:
    from statehouse._client.blocking.client import Statehouse
    from statehouse._shared.ca import CertificateAuthority


_RELOAD_TIMEOUT_S = 3.0
"""How long to wait for nodes to reload their certificates; they check once a second."""
_LIST_TIMEOUT_S = 10.0
_DEFAULT_DIRECTORY = Path("certs")
_VALID_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")

directory_option = click.option(
    "--certs-dir",
    "directory",
    type=UserPath(file_okay=False, path_type=Path),
    default=_DEFAULT_DIRECTORY,
    show_default=True,
    help="Directory that holds the CA and the certificates it has issued.",
)
days_option = click.option(
    "--days",
    type=click.IntRange(1, 3650),
    default=365,
    show_default=True,
    help="Validity period of new certificates.",
)


@click.group(cls=Group)
def cert() -> None:
    """Manage the CA and certificates for mutual TLS.

    The certificate directory holds the CA's private key, ca.key. Anyone with that key can issue
    node and user certificates, so do not copy it to the nodes.
    """


@cert.command()
@click.argument("nodes", nargs=-1, required=True, metavar="NAME=HOST[,HOST]...")
@click.option(
    "--port",
    type=click.IntRange(1, 65535),
    default=50051,
    show_default=True,
    help="Client port to write into credentials files.",
)
@directory_option
@days_option
def init(nodes: tuple[str, ...], port: int, directory: Path, days: int) -> None:
    """Create a CA, node certificates and admin credentials.

    HOST is an IP address or DNS name that clients use to reach the node.
    """
    hosts = dict(map(_parse_node, nodes))
    if len(hosts) < len(nodes):
        raise click.UsageError("duplicate node name; for several hosts use NAME=HOST,HOST")
    with _ca_errors(f"; to add a node: {_suggest(directory, 'node', nodes[0])}"):
        from statehouse._shared.ca import CertificateAuthority

        CertificateAuthority.create(directory, hosts, port, _now(), days)
    first, credentials = next(iter(hosts)), shlex.quote(str(directory / "admin.toml"))
    output.line(
        f"Copy each node's directory to its host, for example {directory / first}, and run\n"
        f"  statehoused --certs-dir {first} ...\n"
        f"Clients need one file:\n  export STATEHOUSE_CREDENTIALS={credentials}\n"
        f"Do not copy {directory / 'ca.key'} to the nodes."
    )


@cert.command("node")
@click.argument("node", metavar="NAME=HOST[,HOST]...")
@directory_option
@days_option
def issue_node(node: str, directory: Path, days: int) -> None:
    """Issue or reissue a node certificate."""
    name, hosts = _parse_node(node)
    with _open_ca(directory, days) as ca:
        ca.add_node(name, hosts)
    _print_destinations(directory, [name])


@cert.command("user")
@click.argument("name")
@directory_option
@days_option
def issue_user(name: str, directory: Path, days: int) -> None:
    """Issue a client certificate as a credentials file.

    Use `statehousectl user set` to grant permissions to NAME.
    """
    user = _validate_name(name)
    with _open_ca(directory, days) as ca:
        ca.issue_user(user)
    _print_destinations(directory, [user])


@cert.command("admin")
@directory_option
@days_option
def issue_admin(directory: Path, days: int) -> None:
    """Create a new admin token to replace a lost one.

    The token becomes valid when the leader finds the new `first-admin` file in its certificate
    directory. Older tokens stay valid until they are revoked.
    """
    with _open_ca(directory, days) as ca:
        from statehouse._shared.ca import FIRST_ADMIN

        ca.issue_admin()
    for name in ca.nodes():
        output.line(f"copy {directory / name / FIRST_ADMIN} to node {name}")
    _print_destinations(directory, ["admin"])


@cert.command()
@click.argument("names", nargs=-1)
@directory_option
@days_option
def renew(names: tuple[str, ...], directory: Path, days: int) -> None:
    """Renew the certificates of the named nodes and users, or all.

    Copy the new files over the old ones. Nodes and clients reload them without a restart.
    """
    with _open_ca(directory, days) as ca:
        names_in_ca = list(dict.fromkeys([*ca.nodes(), *ca.users()]))
        for name in names:
            if name not in names_in_ca:
                raise click.ClickException(
                    f"{directory} has no {name}; it has {', '.join(names_in_ca)}"
                )
        for name in names or names_in_ca:
            ca.renew(name)
    _print_destinations(directory, names or names_in_ca)
    if ca.early_expiry:
        output.note(f"these certificates expire with the CA on {ca.early_expiry}: cert rotate-ca")


@cert.command("rotate-ca")
@click.option("--finish", is_flag=True, help="Run the second step: stop trusting the old CA.")
@directory_option
@days_option
def rotate_ca(finish: bool, directory: Path, days: int) -> None:
    """Replace the CA in two steps, without downtime.

    The first step creates a new CA and new certificates, while the old CA stays trusted. Distribute
    them to all nodes and users, in any order. Then run with --finish and distribute them again.
    Tokens stay valid, but their users need the new ca.crt.
    """
    with _open_ca(directory, days) as ca:
        if not finish:
            ca.start_rotation().renew_all()
        elif ca.is_rotating:
            _check_members(ca)
            ca.finish_rotation()
        else:
            raise click.ClickException(
                f"no CA rotation is in progress in {directory}. Start one without --finish, or "
                "distribute the files of the finished one"
            )
    _print_destinations(directory, [*ca.nodes(), *ca.users()])
    _print_other_users(ca)
    if not finish:
        output.line(
            f"after distributing these files, run: {_suggest(directory, 'rotate-ca --finish')}"
        )


@command("certificate", group=cert)
@click.option("--undo", is_flag=True, help="Cancel the revocation.")
@click.option(
    "--earlier",
    is_flag=True,
    help="Keep this certificate and revoke all that were issued to its owner before it. One issued "
    "in the same second stays valid.",
)
@click.option(
    "--owner",
    help="With --earlier: user/NAME or node/NAME. Defaults to the owner in the certificate.",
)
@reason_option
def revoke(
    settings: Settings, certificate: str, undo: bool, earlier: bool, owner: str | None
) -> None:
    """Revoke a certificate.

    CERTIFICATE is a certificate file, a credentials file or a hexadecimal serial number. Open
    connections are closed within a second. After revoking a node's certificate, issue a new one.
    """
    if earlier:
        _revoke_earlier(settings, Path(certificate).expanduser(), owner, undo)
        return
    if owner:
        raise click.UsageError("--owner requires --earlier")
    try:
        serial = _serial(certificate)
    except click.ClickException as error:
        hint = unrevoked_token_hint(settings, Path(certificate).expanduser())
        raise click.ClickException(f"{error.message}. {hint}" if hint else error.message) from None
    auth = settings.client.auth
    change = auth.unrevoke_certificate if undo else auth.revoke_certificate
    commit_ts = change(serial, **settings.metadata)
    state = "is valid again" if undo else "is revoked"
    settings.show({"serial": serial, "commit_ts": commit_ts}, f"certificate {serial} {state}")
    if not undo and (hint := unrevoked_token_hint(settings, Path(certificate).expanduser())):
        output.note(hint)


def _revoke_earlier(settings: Settings, file: Path, owner: str | None, undo: bool) -> None:
    with _certificate_errors(file):
        from statehouse._shared import x509

        named_owner, not_before = x509.leaf_owner_and_not_before(
            text_files.read_text(file).encode()
        )
    owner = owner or named_owner
    if not owner:
        raise click.UsageError(f"{file} does not name its owner; add --owner user/NAME")
    auth = settings.client.auth
    if undo:
        commit_ts = auth.unrevoke_certificates_before(owner, **settings.metadata)
    else:
        commit_ts = auth.revoke_certificates_before(owner, not_before, **settings.metadata)
    settings.show(
        {"owner": owner, "issued_before": None if undo else not_before, "commit_ts": commit_ts},
        f"certificates of {owner} issued before {file} are {'valid again' if undo else 'revoked'}",
    )


def _serial(certificate: str) -> str:
    """Return the serial number of a certificate given as a file or as a serial number."""
    file = Path(certificate).expanduser()
    # Names such as ada and db1 are valid hexadecimal: a typo must not pass for a serial number.
    if not file.is_file() and re.fullmatch("[0-9a-fA-F:]{8,}", certificate):
        return certificate
    with _certificate_errors(file):
        from statehouse._shared import x509

        return x509.leaf_serial(text_files.read_text(file).encode())


@contextmanager
def _certificate_errors(file: Path) -> Iterator[None]:
    """Turn failures to read a certificate file into CLI errors."""
    if not file.is_file():
        raise click.ClickException(
            f"no such file: {file}; pass a certificate file or a serial number of at least 8 digits"
        )
    try:
        with requires_extra("certs"):
            yield
    except MissingDependencyError as error:
        raise click.ClickException(f"{error}; or pass the serial number") from None
    except text_files.NotUtf8Error as error:
        raise click.ClickException(str(error)) from None
    except ValueError:
        raise click.ClickException(
            f"{file} contains no user or node certificate; use `token revoke` for a token and "
            "`cert rotate-ca` for a CA"
        ) from None


def _check_members(ca: CertificateAuthority) -> None:
    """Fail unless every member uses a certificate issued by the new CA."""
    from statehouse._client.blocking.client import Statehouse

    deadline_s = time.monotonic() + _RELOAD_TIMEOUT_S
    with Statehouse(credentials=ca.directory / "admin.toml") as client:
        status = client.cluster.status()
        if not status.leader_name:
            raise click.ClickException(
                f"{status.name} has no leader, so its member list may be incomplete; nothing "
                "was changed: run this again when `cluster status` succeeds"
            )
        for member in status.members:
            while _issuer(client, member) != ca.name:
                if time.monotonic() > deadline_s:
                    raise click.ClickException(
                        f"{member.name} still uses a certificate from the old CA: copy "
                        f"{ca.directory / member.name} to it; if you already have, check the log "
                        f"of {member.name} for a reload error"
                    )
                time.sleep(0.1)


def _issuer(client: Statehouse, member: Member) -> str:
    try:
        return client.cluster.status(member.client_address).certificate_issuer
    except StatehouseError as error:
        raise click.ClickException(
            f"cannot check the certificate of {member.name}: {error}; start the node, or remove it "
            "from the cluster"
        ) from None


def _print_other_users(ca: CertificateAuthority) -> None:
    """Name those who need the new CA, but whose files are not in its directory."""
    from statehouse._client.blocking.client import Statehouse

    ca_file = ca.directory / "ca.crt"
    output.line(f"copy {ca_file} over every STATEHOUSE_CA, such as the gateway's and the console's")
    output.line(f"give {ca_file} to Prometheus, and to anything else that checks the nodes' TLS")
    advice = f"put {ca_file} in `ca` of each file from `token create`, or create a new file"
    try:
        with Statehouse(credentials=ca.directory / "admin.toml", timeout=_LIST_TIMEOUT_S) as client:
            users = client.auth.describe().users
    except StatehouseError as error:
        output.note(f"cannot list the cluster's users: {error}")
        output.line(f"for every user with a token (see `statehousectl user list`): {advice}")
        return
    for user in users:
        if any(token.digest != ca.token_digest(user.name) for token in user.tokens):
            output.line(f"{user.name} has a token: {advice}")
        elif user.name not in ca.users():
            output.line(
                f"{user.name} has no file here: {_suggest(ca.directory, 'user', user.name)}"
            )


def _suggest(directory: Path, name: str, *arguments: str) -> str:
    options = [] if directory == _DEFAULT_DIRECTORY else ["--certs-dir", directory]
    return suggestions.cluster_command(f"cert {name}", *arguments, options=options)


def _print_destinations(directory: Path, names: Iterable[str]) -> None:
    for name in dict.fromkeys(names):
        if (directory / name).exists():
            output.line(f"copy {directory / name} to node {name}")
        if (directory / f"{name}.toml").exists():
            output.line(f"give {directory / name}.toml to {name}; keep it secret")


@contextmanager
def _open_ca(directory: Path, days: int) -> Iterator[CertificateAuthority]:
    with _ca_errors():
        from statehouse._shared.ca import CertificateAuthority

        yield CertificateAuthority(directory, _now(), days)


@contextmanager
def _ca_errors(hint: str = "") -> Iterator[None]:
    """Require the `certs` extra, and turn CA and file errors into CLI errors."""
    with requires_extra("certs"):
        from statehouse._shared.ca import CAError
    try:
        yield
    except CAError as error:
        raise click.ClickException(f"{error}{hint}") from None
    except OSError as error:
        raise click.ClickException(f"{error.filename}: {error.strerror}") from None


def _now() -> datetime:
    return datetime.fromtimestamp(time.time_ns() // 10**9, UTC)


def _parse_node(text: str) -> tuple[str, list[str]]:
    name, equals, hosts = text.partition("=")
    names = [host.strip().strip("[]") for host in hosts.split(",") if host.strip()]
    if not equals or not names:
        raise click.BadParameter(f"{text!r} is not NAME=HOST")
    for host in names:
        if not re.fullmatch(r"[A-Za-z0-9.:_-]{1,253}", host) or (host.count(":") == 1):
            raise click.BadParameter(f"{host!r} is not a valid host; do not include a port")
    return _validate_name(name), names


def _validate_name(name: str) -> str:
    if not _VALID_NAME.fullmatch(name):
        raise click.BadParameter(
            f"{name!r} is not a valid name; use up to 63 letters, digits, dots, dashes, underscores"
        )
    return name
