"""Runs `statehouse-mcp`: a server on stdin and stdout, or an import."""

from __future__ import annotations

import asyncio
import functools
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, TextIO

import click

from statehouse import AsyncStatehouse, StatehouseError
from statehouse.integrations.mcp_server.memory import Memory

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable

    Tool = Callable[..., Any]

INSTALL = "statehouse-mcp needs the package mcp, release 2: pip install 'mcp>=2.3'"
MEMORY = (
    "Long-term memory that survives this conversation. Call recall before you answer about earlier"
    " work. Remember facts that will matter later, one to a key, each with a reason. history tells"
    " who changed what and why, and undo takes a change back."
)
GRAPH = (
    "A knowledge graph that survives this conversation: entities with observations, and relations"
    " between them. Call search_nodes before you answer about earlier work. history tells who"
    " changed what, and undo takes a change back."
)
READING = ("recall", "history", "read_graph", "search_nodes", "open_nodes")
DESTROYING = ("forget", "delete_")


def server(client: AsyncStatehouse, instructions: str, tools: Iterable[Tool]) -> Any:
    """An `MCPServer` with these tools; ModuleNotFoundError without mcp."""
    from mcp.server.mcpserver import MCPServer
    from mcp.server.mcpserver.exceptions import ToolError
    from mcp.types import ToolAnnotations

    @asynccontextmanager
    async def connected(_: Any) -> AsyncIterator[None]:
        async with client:
            yield

    def explained(tool: Tool) -> Tool:
        """The tool with errors that reach the model: of others it learns only that they were."""

        @functools.wraps(tool)
        async def call(*arguments: Any, **options: Any) -> Any:
            try:
                return await tool(*arguments, **options)
            except StatehouseError as error:
                raise ToolError(str(error)) from error

        return call

    made = MCPServer(
        "statehouse", instructions=instructions, lifespan=connected, log_level="WARNING"
    )
    for tool in map(explained, tools):
        hints = ToolAnnotations(
            read_only_hint=tool.__name__ in READING,
            destructive_hint=tool.__name__.startswith(DESTROYING),
        )
        made.add_tool(tool, annotations=hints)
    return made


@click.command()
@click.option(
    "--agent",
    "agent_id",
    envvar="STATEHOUSE_AGENT",
    default="memory",
    show_default=True,
    help="Whose memory it is; also STATEHOUSE_AGENT.",
)
@click.option(
    "--graph", is_flag=True, help="A knowledge graph, with the tools of the reference server."
)
@click.option(
    "--import",
    "file",
    type=click.File(encoding="utf-8"),
    help="Add the graph in this file of the reference server; exit with 1 if any is left out.",
)
@click.option(
    "--erase-on-delete",
    is_flag=True,
    help="Erase from history whatever the model deletes; undo cannot bring it back.",
)
def main(agent_id: str, graph: bool, file: TextIO | None, erase_on_delete: bool) -> None:
    """Serve the memory of an agent to MCP clients, on stdin and stdout.

    STATEHOUSE_URL names the cluster.
    """
    try:
        _run(agent_id, graph, file, erase_on_delete)
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] not in ("mcp", "typing_extensions"):
            raise
        raise click.ClickException(INSTALL) from None
    except (UnicodeDecodeError, StatehouseError) as error:
        raise click.ClickException(str(error)) from None


def _run(agent_id: str, graph: bool, file: TextIO | None, erase_on_delete: bool) -> None:
    client = AsyncStatehouse()
    memory = Memory(client, agent_id, erase_on_delete=erase_on_delete)
    if not graph and file is None:
        server(client, MEMORY, memory.tools()).run("stdio")
        return

    from statehouse.integrations.mcp_server.graph import Graph, Imported

    nodes = Graph(client, agent_id, erase_on_delete=erase_on_delete)
    if file is None:
        server(client, GRAPH, [*nodes.tools(), memory.history, memory.undo]).run("stdio")
        return

    async def load(lines: Iterable[str]) -> Imported:
        async with client:
            return await nodes.load(lines)

    new = asyncio.run(load(file))
    click.echo(
        f"{new.entities} entities and {new.relations} relations are new in {agent_id};"
        f" {new.observations} observations were added to existing entities"
    )
    for message in new.left_out:
        click.echo(f"not imported: {message}", err=True)
    if new.left_out:
        raise click.ClickException("the import is incomplete; everything else was imported")
