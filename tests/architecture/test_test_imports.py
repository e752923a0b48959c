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
    "frameworks.adk_memory_tests",
    "frameworks.adk_trace_tests",
    "frameworks.anthropic_tests",
    "frameworks.applications.chat_anthropic",
    "frameworks.applications.chat_gemini",
    "frameworks.applications.chat_mistral",
    "frameworks.applications.chat_openai",
    "frameworks.applications.google_adk",
    "frameworks.applications.openai_agents",
    "frameworks.applications_tests",
    "frameworks.chat_tests",
    "frameworks.claude_tests",
    "frameworks.conftest",  # Only inside the fixtures that run the quickstarts.
    "frameworks.console_thread_session_tests",
    "frameworks.conversation_session_tests",
    "frameworks.credentials_tests",
    "frameworks.edited_memories_tests",
    "frameworks.expiry_session_tests",
    "frameworks.forget_session_fence_tests",
    "frameworks.forget_session_tests",
    "frameworks.frozen_tests",
    "frameworks.frozen_threads",
    "frameworks.generic_operations_tests",
    "frameworks.google_importing_tests",
    "frameworks.google_tests",
    "frameworks.layout_tests",
    "frameworks.limits_tests",
    "frameworks.listing_session_tests",
    "frameworks.manual.quickstart_tests",
    "frameworks.openai_history_tests",
    "frameworks.openai_importing_tests",
    "frameworks.openai_tests",
    "frameworks.pydantic_branch_tests",
    "frameworks.pydantic_tests",
    "frameworks.quickstart_tests",
    "frameworks.quickstarts",
    "frameworks.resume_tests",
    "frameworks.session_data",
    "frameworks.session_history_tests",
    "frameworks.switching_tests",
    "frameworks.thread_search_session_tests",
    "frameworks.typed_values_tests",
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
    test_files = {module for module in imports if ".test_" in module or module.endswith("_tests")}
    assert not importers_of(test_files, imports), "move what they import to a support module"


def test_only_the_listed_modules_import_other_sdks(imports):
    listed = {f"tests.{name}" for name in MAY_IMPORT_OTHER_SDKS}
    # To import a listed module is to import its SDKs.
    assert importers_of(OTHER_SDKS | listed, imports) == listed
