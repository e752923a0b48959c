"""A pytest plugin that ends a fixture of the scope "package" when its folder's tests have run.

Our folders have no `__init__.py`, so it would last until the end. Even an idle node uses CPU time.
"""

from pathlib import Path

import pytest


class _Folder(pytest.Package):
    def setup(self) -> None:
        """There is no `__init__.py` to import."""


def pytest_collect_directory(path: Path, parent: pytest.Collector) -> pytest.Collector | None:
    conftest = path / "conftest.py"
    if conftest.exists() and 'scope="package"' in conftest.read_text("utf-8"):
        return _Folder.from_parent(parent, path=path)
    return None
