"""Names a customer: a user, and the tenant in which that user's id counts."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from statehouse.conversations.ids import is_unique
from statehouse.conversations.users import TENANT_NAMES, is_directory, users_of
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
        return f"{self.id} ({', '.join(map('='.join, self.tenant))})" if self.tenant else self.id

    @property
    def conditions(self) -> list[str]:
        """The filter that selects their threads, as `NAME=VALUE` for each condition."""
        return ["=".join(pair) for pair in ((self.name, self.id), *self._deciding_tenant)]

    def may_be(self, other: "CustomerId") -> bool:
        """Return whether nothing shows that the other is somebody else."""
        is_tenant_unknown = not (self.tenant and other.tenant)
        return self == other or (self.id == other.id and is_tenant_unknown)

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as a JSON-compatible dict."""
        return {"name": self.name, "id": self.id, "tenant": dict(self.tenant)}

    @property
    def _deciding_tenant(self) -> Tenant:
        return () if is_unique(self.id) else self.tenant

    @property
    def _key(self) -> tuple[str, ...]:
        return (self.id, *(value for _, value in self._deciding_tenant))


def customers_in(metadata: Mapping[str, Sequence[str]]) -> tuple[CustomerId, ...]:
    """Return a thread's customers, given all values of each name in its metadata."""
    tenant = tenant_in(metadata)
    return tuple(CustomerId(user.name, user.id, tenant) for user in users_of(metadata))


def tenant_in(metadata: Mapping[str, Sequence[str]]) -> Tenant:
    """Return the tenant. A name with several values is left out: it may be any user's."""
    return tuple((name, values[0]) for name, values in _tenants(metadata) if len(values) == 1)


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
