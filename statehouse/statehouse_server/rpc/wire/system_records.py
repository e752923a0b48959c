"""Converts system records, which the protocol calls marks, to and from messages."""

from collections.abc import Iterable
from typing import Any

from msgspec import structs, to_builtins
from statehouse_proto.v2 import state_pb2

from statehouse_server.core import system_records
from statehouse_server.core.access import (
    NAMESPACE,
    NO_QUOTA,
    Grant,
    Quota,
    Revocation,
    Role,
    Token,
    User,
)
from statehouse_server.core.attributes import Attributes, AttributesUpdate, Pair
from statehouse_server.core.errors import invalid_argument
from statehouse_server.core.model import (
    Action,
    EventOperation,
    Expectation,
    Kind,
    Operation,
    Precondition,
)
from statehouse_server.core.system_records import (
    Cursor,
    Erasure,
    Fork,
    Label,
    Lease,
    Ownership,
    Removal,
    Rule,
    SystemRecord,
)

_FLAT_RECORDS: dict[Any, Any] = {
    Cursor: "cursor",
    Erasure: "erasure",
    Fork: "fork",
    Label: "label",
    Lease: "lease",
    Removal: "removal",
    Rule: "rule",
}
"""The field of `SystemChange` for each record whose attributes are fields of its message."""


def operation_from_wire(field: str, message: state_pb2.Operation) -> Operation:
    """The operation that stores a system record. Errors refer to the message as `field`."""
    if message.key:
        raise invalid_argument(
            f"{field}.key is {message.key!r}, but a system change has no key: leave it empty"
        )
    field_name = message.system_change.WhichOneof("kind")
    if field_name is None:
        raise invalid_argument(f"{field}.system_change is empty; set one of its fields")
    if field_name in ("user", "role", "revocation"):
        if message.namespace or message.agent_id:
            raise invalid_argument(
                f"{field} names a namespace or an agent, but a {field_name} belongs to none"
            )
    elif field_name in ("cursor", "rule"):
        if message.agent_id:
            raise invalid_argument(
                f"{field}.agent_id is {message.agent_id!r}, but a {field_name} belongs to its "
                f"namespace: leave it empty, and select the agents in system_change.{field_name}"
            )
    elif not message.agent_id:
        raise invalid_argument(
            f"{field}.agent_id is empty; name the agent that the {field_name} is for"
        )
    if field_name == "lease" and message.system_change.lease.renew:
        return _renewal(message)
    return system_records.operation_of(
        message.namespace, message.agent_id, _record_from_wire(message.system_change)
    )


def _renewal(message: state_pb2.Operation) -> Operation:
    lease = message.system_change.lease
    token = str(lease.renew).encode()
    key, json, renew = system_records.LEASE + lease.name, Kind.JSON.value, Action.RENEW.value
    return Operation(message.namespace, message.agent_id, key, json, token, renew)


def precondition_from_wire(
    field: str, message: state_pb2.SystemChange, operation: Operation
) -> Precondition | None:
    """The expected version of a system record, or None if any version is accepted."""
    if message.if_version_given:
        return Precondition(
            operation.namespace,
            operation.agent_id,
            operation.key,
            Expectation.VERSION.value,
            message.if_version,
        )
    if message.if_version:
        raise invalid_argument(
            f"{field}.system_change.if_version is set, but requires if_version_given"
        )
    return None


def _record_from_wire(message: state_pb2.SystemChange) -> SystemRecord:
    if message.erasure.through:
        raise invalid_argument(
            "system_change.erasure.through is only set in replays; use before instead"
        )
    if message.HasField("attributes"):
        raise invalid_argument(
            "system_change.attributes is only set in replays; use update_attributes instead"
        )
    if message.HasField("update_attributes"):
        update = message.update_attributes
        sort_key = update.sort_key if update.HasField("sort_key") else None
        pairs = pairs_from_wire(update.set), pairs_from_wire(update.add)
        return AttributesUpdate(tuple(update.remove), *pairs, sort_key, update.replace)
    for kind, name in _FLAT_RECORDS.items():
        if message.HasField(name):
            fields = getattr(message, name)
            record: SystemRecord = kind(
                *[getattr(fields, field) for field in kind.__struct_fields__]
            )
            return record
    if message.HasField("ownership"):
        owned = message.ownership
        return Ownership(
            owned.name,
            tuple(owned.keys),
            tuple(owned.allows),
            owned.advice,
            tuple(owned.history),
            owned.child_prefix,
            owned.parent_prefix,
        )
    if message.HasField("user"):
        user = message.user
        tokens = [Token(token.token_id, token.digest, token.expires_at_us) for token in user.tokens]
        return User(user.name, tuple(user.roles), tuple(tokens), user.deleted)
    if message.HasField("revocation"):
        revocation = message.revocation
        return Revocation(
            revocation.serial, revocation.deleted, revocation.owner, revocation.issued_before_s
        )
    role = message.role
    grants = [
        Grant(tuple(grant.verbs), grant.namespace, grant.agents, grant.exact)
        for grant in role.grants
    ]
    quota = [getattr(role.quota, name) for name in Quota.__struct_fields__]
    return Role(role.name, tuple(grants), role.deleted, Quota(*quota))


def fill_system_change(message: state_pb2.EventOperation, operation: EventOperation) -> None:
    """Fill in the agent and the system record that an operation stored."""
    if operation.namespace == NAMESPACE:
        message.namespace = ""
    record = system_records.stored_record(
        operation.agent_id, operation.key, operation.kind, operation.value
    )
    message.agent_id, _ = names_to_wire(operation.agent_id, operation.key)
    message.system_change.CopyFrom(_record_to_wire(record))


def names_to_wire(agent_id: str, key: str) -> tuple[str, str]:
    """The agent and key for messages without `system_change`, describing a system record."""
    if not system_records.is_system_record(agent_id, key):
        return agent_id, key
    return "" if agent_id[:1] == system_records.PREFIX else agent_id, system_records.display_name(
        agent_id, key
    )


def _record_to_wire(record: SystemRecord) -> state_pb2.SystemChange:
    if isinstance(record, Attributes):
        pairs = pairs_to_wire(record.pairs)
        change = state_pb2.AttributesChange(attributes=pairs, sort_key=record.sort_key)
        return state_pb2.SystemChange(attributes=change)
    if isinstance(record, Ownership):
        return state_pb2.SystemChange(ownership=ownership_to_wire(record))
    if isinstance(record, User):
        return state_pb2.SystemChange(user=user_to_wire(record))
    if isinstance(record, Role):
        return state_pb2.SystemChange(role=role_to_wire(record))
    if isinstance(record, Revocation):
        return state_pb2.SystemChange(revocation=revocation_to_wire(record))
    fields: dict[str, Any] = {_FLAT_RECORDS[type(record)]: structs.asdict(record)}
    return state_pb2.SystemChange(**fields)


def pairs_from_wire(attributes: Iterable[state_pb2.Attribute]) -> tuple[Pair, ...]:
    return tuple([(attribute.name, attribute.value) for attribute in attributes])


def pairs_to_wire(pairs: Iterable[Pair]) -> list[state_pb2.Attribute]:
    return [state_pb2.Attribute(name=name, value=value) for name, value in pairs]


def rule_from_wire(rule: state_pb2.RuleChange) -> Rule:
    return Rule(*(getattr(rule, name) for name in Rule.__struct_fields__))


def rule_to_wire(rule: Rule) -> state_pb2.RuleChange:
    return state_pb2.RuleChange(**structs.asdict(rule))


def ownership_to_wire(ownership: Ownership) -> state_pb2.OwnershipChange:
    return state_pb2.OwnershipChange(**structs.asdict(ownership))


def user_to_wire(user: User) -> state_pb2.UserChange:
    tokens = [
        state_pb2.AccessToken(
            token_id=token.token_id, digest=token.digest, expires_at_us=token.expires_at_us
        )
        for token in user.tokens
    ]
    return state_pb2.UserChange(
        name=user.name, roles=user.roles, tokens=tokens, deleted=user.deleted
    )


def role_to_wire(role: Role) -> state_pb2.RoleChange:
    grants = [state_pb2.Grant(**structs.asdict(grant)) for grant in role.grants]
    quota = None if role.quota == NO_QUOTA else state_pb2.Quota(**to_builtins(role.quota))
    return state_pb2.RoleChange(name=role.name, grants=grants, deleted=role.deleted, quota=quota)


def revocation_to_wire(revocation: Revocation) -> state_pb2.RevocationChange:
    return state_pb2.RevocationChange(
        serial=revocation.serial,
        deleted=revocation.deleted,
        owner=revocation.owner,
        issued_before_s=revocation.issued_before_s,
    )
