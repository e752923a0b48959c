"""A pytest plugin that runs each file's tests in reverse, to find those that depend on order.

`scripts/test --reverse` and `scripts/conformance --reverse` load it.
"""

from itertools import groupby

import pytest


# Runs last, after pytest has grouped the tests by the parameters of their fixtures.
@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    reordered = []
    for _, tests_of_file in groupby(items, key=lambda item: item.path):
        reordered += reversed(list(tests_of_file))
    items[:] = reordered
