"""A pytest plugin that makes `--durations=N` also print the N slowest files.

tests/conftest.py and scripts/conformance load it.
"""

from collections import defaultdict

import pytest


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    count = config.getoption("--durations")
    if count is None:
        return
    seconds: dict[str, float] = defaultdict(float)
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.fspath] += report.duration
    terminalreporter.write_sep("=", "slowest files, with their fixtures")
    # As for pytest, 0 means all.
    for file in sorted(seconds, key=seconds.__getitem__, reverse=True)[: count or None]:
        terminalreporter.write_line(f"{seconds[file]:7.1f}s {file}")
