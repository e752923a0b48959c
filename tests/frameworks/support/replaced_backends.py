"""Each of our classes, and the frameworks' own backends that it stands in for."""

from agents import SQLiteSession
from agents.extensions.memory.async_sqlite_session import AsyncSQLiteSession
from agents.extensions.memory.sqlalchemy_session import SQLAlchemySession
from anthropic.tools.memory import BetaAsyncLocalFilesystemMemoryTool, BetaLocalFilesystemMemoryTool
from claude_agent_sdk import InMemorySessionStore
from google.adk.memory import InMemoryMemoryService, SqliteMemoryService
from google.adk.sessions import DatabaseSessionService
from google.adk.sessions.sqlite_session_service import SqliteSessionService
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.checkpoint.postgres.aio import AsyncPostgresSaver
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.store.postgres import AsyncPostgresStore, PostgresStore
from langgraph.store.sqlite import AsyncSqliteStore, SqliteStore
from pydantic_ai.conversation_store import InMemoryConversationStore
from statehouse.integrations.anthropic_memory import AsyncStatehouseMemoryTool, StatehouseMemoryTool
from statehouse.integrations.claude import StatehouseSessionStore
from statehouse.integrations.google_adk import StatehouseMemoryService, StatehouseSessionService
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.openai_agents import StatehouseSession
from statehouse.integrations.pydantic_ai import StatehouseConversationStore

REPLACED_SQL = {
    StatehouseSaver: [SqliteSaver, AsyncSqliteSaver, PostgresSaver, AsyncPostgresSaver],
    StatehouseStore: [SqliteStore, AsyncSqliteStore, PostgresStore, AsyncPostgresStore],
    StatehouseSessionService: [SqliteSessionService, DatabaseSessionService],
    StatehouseMemoryService: [SqliteMemoryService, InMemoryMemoryService],
    StatehouseSession: [SQLiteSession, AsyncSQLiteSession, SQLAlchemySession],
}
REPLACED = REPLACED_SQL | {
    StatehouseConversationStore: [InMemoryConversationStore],
    StatehouseSessionStore: [InMemorySessionStore],
    StatehouseMemoryTool: [BetaLocalFilesystemMemoryTool],
    AsyncStatehouseMemoryTool: [BetaAsyncLocalFilesystemMemoryTool],
}
