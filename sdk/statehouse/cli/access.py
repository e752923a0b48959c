"""`access`: who may do what."""

from __future__ import annotations

import os
import re
import time
import tomllib
from contextlib import contextmanager
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING

import click

from statehouse._durability import sync_directory
from statehouse.cli import output
from statehouse.cli.settings import Settings, command, duration, reason_option
from statehouse.formatting import format_ts

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from typing import TextIO

    from statehouse.models.auth import Grant, Quota, Role, User

remove_option = click.option("--remove", is_flag=True, help="Remove it.")


@click.group()
def access() -> None:
    """Say who may do what. As long as there are no users, everybody may do everything."""


def _quota(text: str) -> Quota:
    """Reads commits_per_s=10,watchers=2."""
    from statehouse.models.auth import Quota

    given: dict[str, int] = {}
    for part in text.split(","):
        name, _, number = part.strip().partition("=")
        if name not in Quota.__slots__ or not number.isdecimal() or name in given:
            names = ", ".join(Quota.__slots__)
            raise click.BadParameter(f"{part!r} is no quota; write NAME=NUMBER, of {names}")
        given[name] = int(number)
    return Quota(**given)


@command("name", group=access)
@click.option("--may", "verbs", multiple=True, metavar="VERB[,VERB]...", help="What is allowed.")
@click.option(
    "--on",
    "scopes",
    multiple=True,
    metavar="SCOPE",
    help="With what; one for each --may: NAMESPACE/AGENT, NAMESPACE/BEGINNING* or * for all.",
)
@click.option(
    "--quota",
    type=_quota,
    metavar="NAME=NUMBER[,...]",
    help="What each user may ask of a node: commits_per_s, reads_per_s, bytes_per_s, watchers.",
)
@remove_option
@reason_option
def role(
    settings: Settings,
    name: str,
    verbs: tuple[str, ...],
    scopes: tuple[str, ...],
    quota: Quota | None,
    remove: bool,
) -> None:
    """Make the role NAME, or change it for all who have it.

    VERB is read, write, erase, operate (the cluster's members) or admin (rules of retention). Of
    all roles of a user the lowest quotas count.
    """
    from statehouse.models.auth import NO_QUOTA, Grant

    if len(verbs) != len(scopes) or remove == bool(verbs or quota):
        raise click.UsageError(
            "give --may VERBS --on SCOPE, as often as you like, --quota, or --remove"
        )
    if remove:
        commit_ts = settings.client.auth.remove_role(name, **settings.about)
        settings.show_commit(f"removed role {name}", commit_ts)
        return
    pairs = zip(scopes, verbs, strict=True)
    grants = [Grant.on(scope, *some.replace(" ", "").split(",")) for scope, some in pairs]
    quota = quota or NO_QUOTA
    commit_ts = settings.client.auth.set_role(name, grants, quota, **settings.about)
    settings.show(
        {"name": name, "grants": grants, "quota": quota, "commit_ts": commit_ts},
        f"role {name} may {_bounds(grants, quota)}",
    )


def _bounds(grants: Iterable[Grant], quota: Quota) -> str:
    """What a role allows, for people."""
    return "; ".join([*map(str, grants), *([f"use at most {quota}"] if str(quota) else [])])


@command("name", group=access)
@click.option("--role", "roles", multiple=True, help="What NAME may do; these replace others.")
@remove_option
@reason_option
def user(settings: Settings, name: str, roles: tuple[str, ...], remove: bool) -> None:
    """Make the user NAME, or give other roles. --remove ends all that NAME may do, at once.

    Built in are the roles admin, operator, reader and writer.
    """
    if remove == bool(roles):
        raise click.UsageError("give --role, once or more, or --remove")
    if remove:
        commit_ts = settings.client.auth.remove_user(name, **settings.about)
        settings.show_commit(f"removed user {name}", commit_ts)
        return
    commit_ts = settings.client.auth.set_user(name, roles, **settings.about)
    settings.show(
        {"name": name, "roles": sorted(roles), "commit_ts": commit_ts},
        f"user {name} has the roles {', '.join(sorted(roles))}",
    )


@access.group()
def token() -> None:
    """Make and revoke tokens, with which users prove who they are."""


@command("user", group=token, name="new")
@click.option("--expires", type=duration, metavar="DURATION", help="It ends after 12h, 30d, 8w.")
@click.option(
    "-f",
    "--file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write credentials there, all that a client needs. Default: USER.toml.",
)
@reason_option
def new_token(settings: Settings, user: str, expires: int | None, file: Path | None) -> None:
    """Make a token for USER, and write it to a file. Nobody can show it again."""
    file = file or Path(f"{user}.toml")
    if file.exists():
        left = _token_left(settings, file)
        raise click.ClickException(f"{file} is there already; give another --file. {left}".rstrip())
    ends_at = None
    if expires == 0:
        raise click.UsageError("such a token would end at once: without --expires it never ends")
    if expires is not None:
        try:
            ends_at = datetime.fromtimestamp(time.time_ns() // 10**9 + expires, UTC)
        except (OverflowError, ValueError):
            raise click.UsageError("--expires is too long: without it a token never ends") from None
    client = settings.client
    client.auth.export_credentials("")
    with _private_file(file) as opened:
        made = client.auth.create_token(user, ends_at, **settings.about)
        opened.write(f"# Whoever has this file is {user}.\n{client.auth.export_credentials(made)}")
    settings.show(
        {"file": str(file), "token_id": made.split("_")[1]},
        f"give {file} to {user}, and to nobody else",
    )


@contextmanager
def _private_file(file: Path) -> Iterator[TextIO]:
    """Opens a new file that only its owner can read; it goes again if the block fails."""
    number = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with open(number, "w", encoding="utf-8") as opened:
            yield opened
            opened.flush()
            os.fsync(number)
        sync_directory(file.parent)
    except BaseException:
        file.unlink()
        raise


@command("token_id", group=token)
@reason_option
def revoke(settings: Settings, token_id: str) -> None:
    """End the token TOKEN_ID at once, on open connections too. `access show` lists them."""
    commit_ts = settings.client.auth.revoke_token(token_id, **settings.about)
    settings.show_commit(f"revoked {token_id}", commit_ts)


@command("certificate", group=access)
@click.option("--lift", is_flag=True, help="Let it count again.")
@click.option(
    "--earlier",
    is_flag=True,
    help="Not this one, but all that its owner had before: copies of which you have no file. One "
    "that began in the same second still counts.",
)
@click.option(
    "--of",
    "owner",
    metavar="OWNER",
    help="With --earlier: user/NAME or node/NAME. Default: as the certificate says.",
)
@reason_option
def ban(settings: Settings, certificate: str, lift: bool, earlier: bool, owner: str | None) -> None:
    """Let a stolen CERTIFICATE count no more. Give its file, or its number in hexadecimal digits.

    Open connections end within a second. If it was a node's, make the node another one.
    """
    if earlier:
        _ban_earlier(settings, Path(certificate), owner, lift)
        return
    if owner:
        raise click.UsageError("--of goes with --earlier")
    try:
        serial = _serial(certificate)
    except click.ClickException as error:
        left = _token_left(settings, Path(certificate))
        raise click.ClickException(f"{error.message}. {left}" if left else error.message) from None
    auth = settings.client.auth
    commit_ts = (auth.unrevoke_certificate if lift else auth.revoke_certificate)(
        serial, **settings.about
    )
    done = "counts again" if lift else "is banned"
    settings.show({"serial": serial, "commit_ts": commit_ts}, f"certificate {serial} {done}")
    if not lift and (left := _token_left(settings, Path(certificate))):
        output.note(left)


def _ban_earlier(settings: Settings, file: Path, owner: str | None, lift: bool) -> None:
    with _reading(file):
        from statehouse import _x509 as certificates

        named, begin = certificates.owner_and_begin_of(file.read_bytes())
    owner = owner or named
    if not owner:
        raise click.UsageError(f"{file} does not say whose it is; add --of user/NAME")
    if lift:
        commit_ts = settings.client.auth.unrevoke_certificates_before(owner, **settings.about)
    else:
        commit_ts = settings.client.auth.revoke_certificates_before(owner, begin, **settings.about)
    settings.show(
        {"owner": owner, "began_before": None if lift else begin, "commit_ts": commit_ts},
        f"certificates of {owner} from before {file} {'count again' if lift else 'are banned'}",
    )


def _token_left(settings: Settings, file: Path) -> str:
    """Says how to end the token in a file of credentials; empty if none there is known."""
    try:
        token = tomllib.loads(file.read_text("utf-8")).get("token")
    except (OSError, ValueError):  # it holds something else
        return ""
    if not token:
        return ""
    digest = sha256(str(token).encode()).hexdigest()
    for user in settings.client.auth.describe().users:
        for known in user.tokens:
            if known.digest == digest:
                return (
                    f"The token in {file} is not revoked; to end it: statehousectl access token "
                    f"revoke {known.token_id}"
                )
    return ""


def _serial(certificate: str) -> str:
    """The number of a certificate that is given by its file or its number."""
    file = Path(certificate)
    # Ada, bea and db1 are hexadecimal, too: a typing error must not ban a number nobody has.
    if not file.is_file() and re.fullmatch("[0-9a-fA-F:]{8,}", certificate):
        return certificate
    with _reading(file):
        from statehouse import _x509 as certificates

        return certificates.owner_serial_of(file.read_bytes())


@contextmanager
def _reading(file: Path) -> Iterator[None]:
    """Says what is wrong with a certificate's file."""
    if not file.is_file():
        raise click.ClickException(
            f"there is no file {file}; give a certificate's file or number, of 8 digits or more"
        )
    try:
        yield
    except ImportError:  # a client alone does without it
        raise click.ClickException(
            "to read a certificate, pip install cryptography; or give its number"
        ) from None
    except ValueError:
        raise click.ClickException(
            f"{file} has no certificate of a user or a node; a token is ended by `access token "
            "revoke`, an authority by `secure new-ca`"
        ) from None


@command(group=access)
def show(settings: Settings) -> None:
    """Show all users and roles, and since when they are as they are."""
    found = settings.client.auth.describe()
    if settings.json:
        output.json_document(found)
        return
    if not found.users:
        output.line("There are no users: everybody may do everything.\n")
    else:
        output.table(("USER", "ROLES", "TOKENS", "SINCE"), [_user_row(one) for one in found.users])
        output.line()
    output.table(("ROLE", "MAY", "SINCE"), [_role_row(one) for one in found.roles])
    if found.revoked_serials:
        output.line(f"\nBanned certificates: {', '.join(found.revoked_serials)}")
    for ban in found.revoked_owners:
        output.line(f"\nBanned: {str(ban).removesuffix(' banned')}")


def _user_row(user: User) -> tuple[str, ...]:
    tokens = ", ".join(map(str, user.tokens))
    return user.name, ", ".join(user.roles), tokens, format_ts(user.committed_at)


def _role_row(role: Role) -> tuple[str, ...]:
    since = format_ts(role.committed_at) if role.commit_ts else "built in"
    return role.name, _bounds(role.grants, role.quota), since


@command("user", "verb", "scope", group=access)
def check(settings: Settings, user: str, verb: str, scope: str) -> None:
    """Say whether USER may do VERB with SCOPE, and why. Exit code 1 if not.

    SCOPE is NAMESPACE/AGENT, or NAMESPACE for all of it.
    """
    namespace, _, agent = scope.partition("/")
    if not agent and namespace != "*":
        scope = f"all of the namespace {namespace}"
    found = settings.client.auth.check_access(verb, agent, user=user, namespace=namespace)
    if settings.json:
        output.json_document(found)
    elif found.allowed:
        output.line(f"{user} may {verb} {scope}, by {', '.join(found.roles) or 'no rule at all'}")
    if not found.allowed:
        output.fail(f"{user} may not {verb} {scope}")


@command(group=access)
def log(settings: Settings) -> None:
    """Show every change of users and roles, with who made it and why."""
    settings.show_table(
        ("TIME", "COMMIT_TS", "BY", "CHANGE", "REASON"),
        settings.client.auth.audit_log(),
        lambda event: (
            format_ts(event.committed_at),
            event.commit_ts,
            event.user or event.metadata.actor,
            "; ".join(str(one.mark) for one in event.operations),
            event.metadata.reason,
        ),
        nothing="Nobody has changed anything yet.",
    )
