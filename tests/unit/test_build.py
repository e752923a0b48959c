"""The server reports the version of the code that runs."""

import pytest
from statehouse_server import build

from statehouse import __version__


@pytest.mark.parametrize(("is_editable", "expected"), [(True, __version__), (False, "0.0.1")])
def test_only_a_regular_install_has_its_own_version(tmp_path, monkeypatch, is_editable, expected):
    information = tmp_path / "statehouse_server-0.0.1.dist-info"
    information.mkdir()
    (information / "METADATA").write_text("Name: statehouse-server\nVersion: 0.0.1\n")
    if not is_editable:
        (tmp_path / "statehouse_server").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    assert build.version.__wrapped__() == expected
