"""Implements statehouse.v2.AccessService, except for ReplayAccess."""

from typing import Any

from statehouse_proto.v2 import access_pb2, common_pb2

from statehouse_server.core.access import (
    ADMIN,
    BUILT_IN,
    Revocation,
    Role,
    User,
)
from statehouse_server.rpc.auth.authorization import Caller
from statehouse_server.rpc.auth.permissions import Requirement, default_grants
from statehouse_server.rpc.backend import Backend, StateView
from statehouse_server.rpc.wire import system_records


class AccessService:
    """The AccessService handlers, for users and roles."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    async def list_access(
        self, request: access_pb2.ListAccessRequest
    ) -> access_pb2.ListAccessResponse:
        with await self._view(request) as view:
            response = access_pb2.ListAccessResponse(served_at=view.commit_ts)
            for name, grants in BUILT_IN.items():
                response.roles.add(role=system_records.role_to_wire(Role(name, grants)))
            for entry, record in view.access_records():
                fields: dict[str, Any] = {
                    "version": record.version,
                    "commit_ts": record.commit_ts,
                    "committed_at_us": record.committed_at_us,
                }
                if isinstance(entry, Revocation) and entry.owner:
                    response.revoked_owners.append(system_records.revocation_to_wire(entry))
                elif isinstance(entry, Revocation):
                    response.revoked_serials.append(entry.serial)
                elif isinstance(entry, User):
                    response.users.add(user=system_records.user_to_wire(entry), **fields)
                else:
                    response.roles.add(role=system_records.role_to_wire(entry), **fields)
            return response

    async def check_access(
        self, request: access_pb2.CheckAccessRequest, caller: Caller
    ) -> access_pb2.CheckAccessResponse:
        name = request.user or caller.user
        exact = bool(request.agent_id)
        requirement = Requirement(request.verb, request.namespace, request.agent_id, exact)
        with await self._view(request) as view:
            commits = [(entry, record.commit_ts) for entry, record in view.access_records()]
            response = access_pb2.CheckAccessResponse(user=name, served_at=view.commit_ts)
        if name != caller.user:
            caller.require([Requirement(ADMIN)])
        records = [entry for entry, _ in commits]
        roles = dict(BUILT_IN)
        roles.update({role.name: role.grants for role in records if isinstance(role, Role)})
        users = [user for user in records if isinstance(user, User)]
        if not users:
            response.allowed = not caller.is_restricted or requirement.is_in(default_grants(name))
        elif not name:
            # A node that does not authenticate its clients stores users, but enforces no rules.
            response.allowed = not caller.is_restricted
        for user in users:
            if user.name == name:
                granting_roles = [
                    role for role in user.roles if requirement.is_in(roles.get(role, ()))
                ]
                response.roles.extend(granting_roles)
                response.allowed = bool(granting_roles)
                response.changed_at = max(
                    commit_ts
                    for entry, commit_ts in commits
                    if entry is user or (isinstance(entry, Role) and entry.name in user.roles)
                )
        return response

    async def _view(self, request: Any) -> StateView:
        stale = request.consistency == common_pb2.CONSISTENCY_STALE
        return await self._backend.view(stale=stale)
