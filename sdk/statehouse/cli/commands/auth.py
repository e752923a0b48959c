"""Role-based access control: the `role`, `user`, `token`, `access` and `audit` commands."""

import os
import time
import tomllib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from typing import TextIO

import click
from statehouse_platform.files import sync, sync_directory

from statehouse._shared import suggestions, text_files
from statehouse._shared.command_line import UserPath
from statehouse._values.formatting import counted, format_ts, one_line
from statehouse._values.times import SECONDS_PER_UNIT
from statehouse.cli.common import output
from statehouse.cli.common.settings import Settings, command, duration, reason_option
from statehouse.models.auth import NO_QUOTA, Grant, Quota, Role, User
from statehouse.models.events import Operation, RuleChange, format_author
from statehouse.models.retention import rule_of


@click.group()
def role() -> None:
    """Manage roles: named sets of permissions and quotas."""


def _parse_quota(text: str) -> Quota:
    """Parse a quota such as `commits_per_s=10,watchers=2`."""
    limits: dict[str, int] = {}
    for part in text.split(","):
        name, _, number = part.strip().partition("=")
        if name not in Quota.__slots__ or not number.isdecimal() or name in limits:
            names = ", ".join(Quota.__slots__)
            raise click.BadParameter(f"{part!r} is not a valid quota; use NAME=NUMBER with {names}")
        limits[name] = int(number)
    return Quota(**limits)


@command("name", group=role, name="set")
@click.option("--allow", "verbs", multiple=True, metavar="VERB[,VERB]...", help="Verbs to allow.")
@click.option(
    "--scope",
    "scopes",
    multiple=True,
    metavar="SCOPE",
    help="Scope of the matching --allow: NAMESPACE/AGENT, NAMESPACE/PREFIX*, or * for everything.",
)
@click.option(
    "--quota",
    type=_parse_quota,
    metavar="NAME=NUMBER[,...]",
    help="Limits per user and node: commits_per_s, reads_per_s, bytes_per_s, watchers.",
)
@reason_option
def set_role(
    settings: Settings,
    name: str,
    verbs: tuple[str, ...],
    scopes: tuple[str, ...],
    quota: Quota | None,
) -> None:
    """Create or replace the role NAME.

    VERB is read, write, erase, operate (cluster membership) or admin (retention rules). If a user
    has several roles with quotas, the lowest applies.
    """
    if len(verbs) != len(scopes) or not (verbs or quota):
        raise click.UsageError("pass one or more pairs of --allow VERBS --scope SCOPE, or --quota")
    grants = [
        Grant.on(scope, *allowed.replace(" ", "").split(","))
        for scope, allowed in zip(scopes, verbs, strict=True)
    ]
    quota = quota or NO_QUOTA
    commit_ts = settings.client.auth.set_role(name, grants, quota, **settings.metadata)
    settings.show(
        {"name": name, "grants": grants, "quota": quota, "commit_ts": commit_ts},
        f"role {name} may {_format_permissions(grants, quota)}",
    )


@command("name", group=role, name="delete")
@reason_option
def delete_role(settings: Settings, name: str) -> None:
    """Delete the role NAME. Fails if a user has it."""
    commit_ts = settings.client.auth.remove_role(name, **settings.metadata)
    settings.show_commit(f"deleted role {name}", commit_ts)


@command(group=role, name="list")
def list_roles(settings: Settings) -> None:
    """List the roles."""
    _show_roles(settings, settings.client.auth.describe().roles)


def _show_roles(settings: Settings, roles: Sequence[Role]) -> None:
    settings.show_table(
        ("ROLE", "PERMISSIONS", "UPDATED"),
        roles,
        lambda role: (
            role.name,
            _format_permissions(role.grants, role.quota),
            format_ts(role.committed_at) if role.commit_ts else "built in",
        ),
    )


def _format_permissions(grants: Iterable[Grant], quota: Quota) -> str:
    return "; ".join([*map(str, grants), *([f"use at most {quota}"] if str(quota) else [])])


@click.group()
def user() -> None:
    """Manage users and their roles.

    Until the first user is created, every client may read, write and erase. With TLS, only `admin`
    may do more.
    """


@command("name", group=user, name="set")
@click.option("--role", "roles", multiple=True, required=True, help="Role to grant. Repeatable.")
@reason_option
def set_user(settings: Settings, name: str, roles: tuple[str, ...]) -> None:
    """Create the user NAME, or replace its roles.

    The built-in roles are admin, operator, reader and writer.
    """
    commit_ts = settings.client.auth.set_user(name, roles, **settings.metadata)
    settings.show(
        {"name": name, "roles": sorted(roles), "commit_ts": commit_ts},
        f"user {name} has the roles {', '.join(sorted(roles))}",
    )


@command("name", group=user, name="delete")
@reason_option
def delete_user(settings: Settings, name: str) -> None:
    """Delete the user NAME, revoking its access immediately."""
    commit_ts = settings.client.auth.remove_user(name, **settings.metadata)
    settings.show_commit(f"deleted user {name}", commit_ts)


@command(group=user, name="list")
def list_users(settings: Settings) -> None:
    """List the users, with their roles and token IDs."""
    _show_users(settings, settings.client.auth.describe().users)


def _show_users(settings: Settings, users: Sequence[User]) -> None:
    settings.show_table(
        ("USER", "ROLES", "TOKENS", "UPDATED"),
        users,
        lambda user: (
            user.name,
            ", ".join(user.roles),
            ", ".join(map(str, user.tokens)),
            format_ts(user.committed_at),
        ),
        empty="There are no users: every client may read, write and erase.",
    )


@click.group()
def token() -> None:
    """Create and revoke bearer tokens."""


@command("user", group=token, name="create")
@click.option(
    "--expires",
    type=duration,
    metavar="DURATION",
    help="Lifetime, such as 12h, 30d or 8w. By default the token does not expire.",
)
@click.option(
    "-f",
    "--file",
    type=UserPath(dir_okay=False, path_type=Path),
    help="Credentials file to create. Defaults to USER.toml.",
)
@reason_option
def create_token(settings: Settings, user: str, expires: int | None, file: Path | None) -> None:
    """Create a token for USER and write it to a credentials file.

    The cluster stores only its hash, so the token cannot be shown again.
    """
    file = file or Path(f"{user}.toml")
    if file.exists():
        hint = unrevoked_token_hint(settings, file)
        raise click.ClickException(f"{file} already exists; choose another --file. {hint}".rstrip())
    expires_at = None
    if expires == 0:
        raise click.UsageError("the token would expire immediately; omit --expires for no expiry")
    if expires is not None:
        try:
            expires_at = datetime.fromtimestamp(time.time_ns() // 10**9 + expires, UTC)
        except (OverflowError, ValueError):
            raise click.UsageError("--expires is too long; omit it for no expiry") from None
    auth = settings.client.auth
    auth.export_credentials("")  # If this cannot work, fail before creating a token.
    url = _url_for_others(settings)
    with _private_file(file) as stream:
        secret = auth.create_token(user, expires_at, **settings.metadata)
        stream.write(f"# Credentials of {user}. Keep secret.\n")
        stream.write(auth.export_credentials(secret, url))
    settings.show(
        {"file": str(file), "token_id": secret.split("_")[1]},
        f"give {file} to {user}; keep it secret",
    )


def _url_for_others(settings: Settings) -> list[str]:
    """Return the configured endpoints. If they work only here, the members' addresses come first.

    They are kept, because the members' addresses may work only inside a container network.
    """
    endpoints = list(settings.endpoints)
    if not all(map(_is_loopback, endpoints)):
        return endpoints
    advertised = [member.client_address for member in settings.client.cluster.status().members]
    return [*filter(None, advertised), *endpoints]


def _is_loopback(endpoint: str) -> bool:
    return endpoint.startswith(("localhost:", "127.", "[::1]:"))


@contextmanager
def _private_file(file: Path) -> Iterator[TextIO]:
    """Create a file that only its owner can read. Delete it if the block raises."""
    descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with open(descriptor, "w", encoding="utf-8") as stream:
            yield stream
            stream.flush()
            sync(descriptor)
        sync_directory(file.parent)
    except BaseException:
        file.unlink()
        raise


@command("token_id", group=token, name="revoke")
@reason_option
def revoke_token(settings: Settings, token_id: str) -> None:
    """Revoke a token immediately, including on open connections.

    `user list` shows the token IDs.
    """
    commit_ts = settings.client.auth.revoke_token(token_id, **settings.metadata)
    settings.show_commit(f"revoked {token_id}", commit_ts)


def unrevoked_token_hint(settings: Settings, file: Path) -> str:
    """Explain how to revoke the token in a credentials file; return "" if it has no valid one."""
    try:
        secret = tomllib.loads(text_files.read_text(file)).get("token")
    except (OSError, ValueError, RecursionError):  # not a credentials file
        return ""
    if not secret:
        return ""
    digest = sha256(str(secret).strip().encode()).hexdigest()
    for user in settings.client.auth.describe().users:
        for token in user.tokens:
            if token.digest == digest:
                return (
                    f"The token in {file} is not revoked; to revoke it: "
                    + suggestions.cluster_command("token revoke", token.token_id)
                )
    return ""


@click.group()
def access() -> None:
    """Inspect and test permissions."""


@command(group=access)
def show(settings: Settings) -> None:
    """Show all users, roles and revoked certificates."""
    rules = settings.client.auth.describe()
    if settings.json:
        output.json_document(rules)
        return
    _show_users(settings, rules.users)
    output.line()
    _show_roles(settings, rules.roles)
    if rules.revoked_serials:
        output.line(f"\nRevoked certificates: {', '.join(rules.revoked_serials)}")
    for revocation in rules.revoked_owners:
        output.line(f"\nRevoked: {str(revocation).removesuffix(' revoked')}")


@command("user", "verb", "scope", group=access)
def check(settings: Settings, user: str, verb: str, scope: str) -> None:
    """Check whether USER may perform VERB on SCOPE.

    SCOPE is NAMESPACE/AGENT, or NAMESPACE for the whole namespace. Exits with code 1 if denied.
    """
    namespace, _, agent = scope.partition("/")
    if not agent and namespace != "*":
        scope = f"all of the namespace {namespace}"
    result = settings.client.with_options(namespace=namespace).auth.check_access(
        verb, agent, user=user
    )
    if settings.json:
        output.json_document(result)
    elif result.allowed:
        source = f"granted by {', '.join(result.roles)}" if result.roles else "no role required"
        output.line(f"{user} may {verb} {scope} ({source})")
    if not result.allowed:
        output.fail(f"{user} may not {verb} {scope}")


@command()
def audit(settings: Settings) -> None:
    """Show who changed access control and retention rules."""
    settings.show_table(
        ("TIME", "COMMIT", "BY", "CHANGE", "REASON"),
        settings.client.auth.audit_log(with_retention=True),
        lambda event: (
            format_ts(event.committed_at),
            event.commit_ts,
            "  ".join(format_author(event.metadata.actor, event.login)),
            "; ".join(map(_change_text, event.operations)),
            one_line(event.metadata.reason),
        ),
        empty="The audit log is empty.",
    )


def _change_text(operation: Operation) -> str:
    change = operation.system_change
    if not isinstance(change, RuleChange):
        return str(change or "(trimmed)")
    kept = [counted(change.versions, "version")] if change.versions else []
    if change.duration_us:
        kept.append(_exact_duration(change.duration_us))
    policy = "deleted" if change.deleted else f"keeps {' and '.join(kept) or 'everything'}"
    scope = "/".join((operation.namespace, *rule_of(change).patterns))
    return one_line(f"retention rule for {scope} {policy}")


def _exact_duration(duration_us: int) -> str:
    """Format a duration in the largest unit that needs no rounding, such as `60 h`."""
    for unit, name in (("d", "d"), ("h", "h"), ("m", "min"), ("s", "s")):
        count, rest = divmod(duration_us, SECONDS_PER_UNIT[unit] * 1_000_000)
        if not rest:
            return f"{count} {name}"
    return f"{duration_us / 1e6} s"
