"""Serves FindMemories."""

from collections.abc import AsyncGenerator
from functools import partial

from statehouse_proto.v2 import state_pb2

from statehouse_server.core import limits, validation
from statehouse_server.core.errors import invalid_argument
from statehouse_server.core.memory_queries import MemoryQuery, MemoryVersion
from statehouse_server.rpc.auth.authorization import UNRESTRICTED, Caller
from statehouse_server.rpc.services.reads import Reads


def check_find_memories(request: state_pb2.FindMemoriesRequest) -> None:
    validation.check_namespace(request.namespace)
    term_count = len(request.names) + len(request.users) + len(request.threads)
    if term_count > limits.SEARCH_TEXTS_MAX:
        raise invalid_argument(
            f"{term_count} names, users and threads; give at most {limits.SEARCH_TEXTS_MAX}"
        )
    has_address = bool(request.agent_id or request.key or request.prefix)
    if has_address:
        validation.check_scope(request.namespace, request.agent_id, request.key or request.prefix)
    if bool(term_count) + has_address + request.unattributed > 1:
        raise invalid_argument(
            "select by names, users and threads, or by agent_id, or by unattributed; not by several"
        )


async def find_memories(
    reads: Reads, request: state_pb2.FindMemoriesRequest, caller: Caller = UNRESTRICTED
) -> AsyncGenerator[bytes, None]:
    query = MemoryQuery(**{name: getattr(request, name) for name in MemoryQuery._fields})
    async with reads.view(request) as view:

        def build(rows: list[MemoryVersion]) -> state_pb2.FindMemoriesResponse:
            versions = [state_pb2.MemoryVersion(**row._asdict()) for row in rows]
            return state_pb2.FindMemoriesResponse(versions=versions, served_at=view.commit_ts)

        found = view.find_memories(query, partial(caller.may_read, query.namespace))
        rows = found if caller.may_read_any_of(query.namespace) else ()
        async for message in reads.stream(rows, _version_bytes, build):
            yield message


def _version_bytes(row: MemoryVersion) -> int:
    return len("".join([row.agent_id, row.key, *row.threads, *row.users, *row.tenants]).encode())
