"""A real MCP server runs on anyio, and cancels a tool call when its client asks for that."""

import asyncio
import sys
from functools import partial

import anyio
import pytest
from mcp import ClientSession, StdioServerParameters, stdio_client

from statehouse import AsyncStatehouse
from tests.helpers.waiting import TIMEOUT_S

MCP_SERVER = """
import sys
from mcp.server.mcpserver import MCPServer
from statehouse import AsyncStatehouse

server, client = MCPServer("claims"), AsyncStatehouse(sys.argv[1])
counts = {"waiting": 0, "cancelled": 0}
unary = client._session.unary

async def counted(name, *arguments, **options):
    counts["waiting"] += name == "WaitForLease"
    return await unary(name, *arguments, **options)

client._session.unary = counted

@server.tool()
async def work(agent_id: str) -> str:
    try:
        async with client.claim(agent_id):
            return "done"
    except BaseException:
        counts["cancelled"] += 1
        raise

@server.tool()
async def count(name: str) -> str:
    return str(counts[name])

server.run()
"""


@pytest.mark.slow
@pytest.mark.network
def test_an_mcp_server_survives_cancelled_tool_calls(cluster, agent_id):
    server = StdioServerParameters(
        command=sys.executable, args=["-P", "-c", MCP_SERVER, cluster.endpoints]
    )

    async def main():
        async def call(tool, **arguments):
            return (await session.call_tool(tool, arguments)).content[0].text

        async def until_count(name, minimum):
            while int(await call("count", name=name)) < minimum:
                await asyncio.sleep(0.005)

        async with (
            asyncio.timeout(TIMEOUT_S),
            AsyncStatehouse(cluster.endpoints) as client,
            stdio_client(server, sys.__stderr__) as streams,
            ClientSession(*streams) as session,
        ):
            await session.initialize()
            async with client.claim(agent_id, ttl=300):
                for number in range(1, 101):
                    async with anyio.create_task_group() as group:
                        group.start_soon(partial(call, "work", agent_id=agent_id))
                        await until_count("waiting", number)
                        group.cancel_scope.cancel()
                    await until_count("cancelled", number)
            assert await call("work", agent_id=agent_id) == "done"

    asyncio.run(main())
