"""Test files are independent of each other, and LangGraph's tests of other frameworks."""

import ast
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
OTHER_SDKS = {
    "agents",
    "anthropic",
    "claude_agent_sdk",
    "google.adk",
    "google.genai",
    "mcp",
    "mistralai",
    "openai",
    "pydantic_ai",
    "strands",
    "statehouse.integrations.anthropic_memory",
    "statehouse.integrations.claude",
    "statehouse.integrations.google_adk",
    "statehouse.integrations.openai_agents",
    "statehouse.integrations.pydantic_ai",
}
# The modules under tests/ that are about another framework, or cover several.
MAY_IMPORT_OTHER_SDKS = {
    "compat.freeze",
    "frameworks.applications.chat_anthropic",
    "frameworks.applications.chat_gemini",
    "frameworks.applications.chat_mistral",
    "frameworks.applications.chat_openai",
    "frameworks.applications.google_adk",
    "frameworks.applications.openai_agents",
    "frameworks.attacks.sessions",
    "frameworks.attacks.table",
    "frameworks.conftest",  # Only inside the fixtures that run the quickstarts.
    "frameworks.frozen_threads",
    "frameworks.lifecycle.application",
    "frameworks.lifecycle.life",
    "frameworks.manual.test_quickstart",
    "frameworks.quickstarts",
    "frameworks.races.conversations",
    "frameworks.races.memories",
    "frameworks.races.table",
    "frameworks.session_data",
    "frameworks.test_adk_memory",
    "frameworks.test_adk_trace",
    "frameworks.test_anthropic",
    "frameworks.test_applications",
    "frameworks.test_attacks",
    "frameworks.test_chat",
    "frameworks.test_claude",
    "frameworks.test_console_thread_session",
    "frameworks.test_conversation_session",
    "frameworks.test_credentials",
    "frameworks.test_edited_memories",
    "frameworks.test_expiry_session",
    "frameworks.test_forget_lookups",
    "frameworks.test_forget_session",
    "frameworks.test_forget_session_fence",
    "frameworks.test_frozen",
    "frameworks.test_generic_operations",
    "frameworks.test_google",
    "frameworks.test_google_importing",
    "frameworks.test_layout",
    "frameworks.test_lifecycle",
    "frameworks.test_limits",
    "frameworks.test_listing_session",
    "frameworks.test_model_replies",
    "frameworks.test_model_requests",
    "frameworks.test_openai",
    "frameworks.test_openai_compaction",
    "frameworks.test_openai_history",
    "frameworks.test_openai_importing",
    "frameworks.test_prices",
    "frameworks.test_pydantic",
    "frameworks.test_pydantic_branch",
    "frameworks.test_quickstart",
    "frameworks.test_races_table",
    "frameworks.test_resume",
    "frameworks.test_session_history",
    "frameworks.test_switching",
    "frameworks.test_thread_search_session",
    "frameworks.test_totals",
    "frameworks.test_typed_values",
}


def imported_names(statements):
    """Yield dotted names with their parents: `from a.b import c` gives a.b.c, a.b and a."""
    for statement in statements:
        if isinstance(statement, ast.Import | ast.ImportFrom):
            prefix = f"{statement.module}." if isinstance(statement, ast.ImportFrom) else ""
            for alias in statement.names:
                name = prefix + alias.name
                while name:
                    yield name
                    name = name.rpartition(".")[0]
        for block in ("body", "orelse", "handlers", "finalbody", "cases"):
            yield from imported_names(getattr(statement, block, ()))


@pytest.fixture(scope="module")
def imports():
    """The names that each module under tests/ imports, also inside its functions."""
    found = {}
    for path in TESTS.rglob("*.py"):
        module = ".".join(path.relative_to(TESTS.parent).with_suffix("").parts)
        found[module] = set(imported_names(ast.parse(path.read_bytes()).body))
    return found


def importers_of(targets, imports):
    return {module for module, names in imports.items() if names & targets}


def test_no_test_file_is_imported(imports):
    test_files = {module for module in imports if ".test_" in module}
    assert not importers_of(test_files, imports), "move what they import to a support module"


def test_only_the_listed_modules_import_other_sdks(imports):
    listed = {f"tests.{name}" for name in MAY_IMPORT_OTHER_SDKS}
    # To import a listed module is to import its SDKs.
    assert importers_of(OTHER_SDKS | listed, imports) == listed
