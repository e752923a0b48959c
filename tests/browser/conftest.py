"""These tests need Playwright, which scripts/tools/check_console installs."""

from tests.helpers.prerequisites import skip_file_without


def pytest_pycollect_makemodule(module_path, parent):
    return skip_file_without(
        ["playwright"], module_path, parent, command="scripts/tools/check_console"
    )
