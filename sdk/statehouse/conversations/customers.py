"""Names a customer: a user, and the tenant in which that user's id counts."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from statehouse.conversations.ids import is_unique
from statehouse.conversations.users import TENANT_NAMES, UNPROVEN, WORKSPACE, is_directory, users_of
from statehouse.models.state import Model

Tenant = tuple[tuple[str, str], ...]
"""The name and the value of each item of metadata that names a tenant."""


@dataclass(frozen=True, slots=True, eq=False)
class CustomerId(Model):
    """A user, and their tenant. As text it is `7 (tenant=acme)`, or `7` without a tenant.

    Two are equal if they have the same id and the same tenant, under whatever names. A UUID or a
    long random id is the same person in every tenant.

    Attributes:
        name: The name of the metadata that identifies the user, such as `user_id`.
        id: The value of that metadata, as text.
        tenant: Such as `(("tenant", "acme"),)`, which is an object in JSON. Empty if it is unknown.
            One that may be a clerk's has a name such as `context.org_id`. With a unique id a name
            can have several values, which JSON joins with commas.
    """

    name: str
    id: str
    tenant: Tenant = ()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, CustomerId) and self._key == other._key

    def __hash__(self) -> int:
        return hash(self._key)

    def __lt__(self, other: "CustomerId") -> bool:
        return self._key < other._key

    def __str__(self) -> str:
        tenants = ", ".join(f"{name}={text}" for name, text in self.shown_tenant)
        return f"{self.id} ({tenants})" if tenants else self.id

    @property
    def shown_tenant(self) -> Tenant:
        """The `tenant` as a person reads it: with a remark on one that may be a clerk's."""
        return tuple(
            (name.removeprefix(UNPROVEN), f"{value}, may be a clerk's")
            if name.startswith(UNPROVEN)
            else (name, value)
            for name, value in self.tenant
        )

    @property
    def tenant_text(self) -> str:
        """The tenant without its names, such as `acme/main`, or `acme, globex` for a unique id."""
        return "/".join(_by_name(self.shown_tenant).values())

    @property
    def conditions(self) -> list[str]:
        """The filter that selects their threads, as `NAME=VALUE` for each condition."""
        tenant = () if is_unique(self.id) else self.without_clerks().tenant
        return ["=".join(pair) for pair in ((self.name, self.id), *tenant)]

    def without_clerks(self) -> "CustomerId":
        """Return the same user, without any tenant that may be a clerk's."""
        tenant = tuple(pair for pair in self.tenant if not pair[0].startswith(UNPROVEN))
        return replace(self, tenant=tenant)

    def may_be(self, other: "CustomerId") -> bool:
        """Return whether nothing shows that the other is somebody else."""
        own, others = self.without_clerks(), other.without_clerks()
        is_tenant_unknown = not (own.tenant and others.tenant)
        return self == other or own == others or (self.id == other.id and is_tenant_unknown)

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as a JSON-compatible dict."""
        return {"name": self.name, "id": self.id, "tenant": _by_name(self.tenant)}

    @property
    def _key(self) -> tuple[str, ...]:
        tenant = () if is_unique(self.id) else self.tenant
        return (self.id, *(value for _, value in tenant))


def customers_in(
    metadata: Mapping[str, Sequence[str]], of_clerks: Collection[tuple[str, str]]
) -> tuple[CustomerId, ...]:
    """Return a thread's customers, given its metadata and the tenants that may be a clerk's."""
    tenant = tenant_in(metadata, of_clerks)
    return tuple(CustomerId(user.name, user.id, tenant) for user in users_of(metadata))


def tenant_in(
    metadata: Mapping[str, Sequence[str]], of_clerks: Collection[tuple[str, str]] = ()
) -> Tenant:
    """Return the tenant. A name with several values is left out: it may be any user's."""
    pairs = [(name, values[0]) for name, values in _tenants(metadata) if len(values) == 1]
    return tuple(
        (UNPROVEN + name if (name, value) in of_clerks else name, value) for name, value in pairs
    )


def combined(mentions: Collection[CustomerId]) -> dict[CustomerId, CustomerId]:
    """Map each mention of a customer to the one that has all that is known about that person.

    A clerk's tenant is ignored if the user's own organization is known too, and is all that another
    mention has. Otherwise it may be the only thing that tells two people apart.
    """
    known = set(mentions)
    groups: dict[CustomerId, list[CustomerId]] = {}
    for mention in mentions:
        own = mention.without_clerks()
        # Many organizations have a workspace `main`.
        has_organization = any(not name.startswith(WORKSPACE) for name, _ in own.tenant)
        groups.setdefault(own if has_organization and own in known else mention, []).append(mention)
    people = [(_best_name(group), group) for group in groups.values()]
    return {mention: person for person, group in people for mention in group}


def distinct(mentions: Collection[CustomerId]) -> tuple[CustomerId, ...]:
    """Return each person once; see `combined`."""
    return tuple(dict.fromkeys(combined(mentions).values()))


def _best_name(mentions: Sequence[CustomerId]) -> CustomerId:
    """Name one person, by a clerk's tenant only if nothing better is known."""
    best = min(mentions, key=lambda each: len(each.tenant) - len(each.without_clerks().tenant))
    if not is_unique(best.id):
        return best
    pairs = {pair for each in mentions for pair in each.without_clerks().tenant}
    return replace(best, tenant=tuple(sorted(pairs))) if pairs else best


def _by_name(tenant: Tenant) -> dict[str, str]:
    return {name: ", ".join(text for each, text in tenant if each == name) for name, _ in tenant}


def has_several_tenants(metadata: Mapping[str, Sequence[str]]) -> bool:
    """Return whether a thread's runs named different tenants."""
    return any(len(values) > 1 for _, values in _tenants(metadata))


def user_ids(customers: Iterable[CustomerId]) -> tuple[str, ...]:
    """Return the distinct ids of some customers, without their tenants."""
    return tuple(dict.fromkeys(customer.id for customer in customers))


def _tenants(metadata: Mapping[str, Sequence[str]]) -> list[tuple[str, list[str]]]:
    return [
        (name, [value for value in metadata[name] if value and not is_directory(name, value)])
        for name in TENANT_NAMES
        if name in metadata
    ]
