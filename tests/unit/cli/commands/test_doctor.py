"""The `doctor` command."""

import json
import sys

import pytest
import statehouse.cli.commands.doctor  # noqa: F401  # one test hides the package from later imports


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Install a stub distribution that provides the `statehouse` package."""

    def install(name: str) -> None:
        info = tmp_path / f"{name}-1.dist-info"
        info.mkdir()
        (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n")
        (info / "top_level.txt").write_text("statehouse\n")

    monkeypatch.syspath_prepend(tmp_path)
    return install


def test_healthy_installation_passes(ctl):
    result = ctl("doctor")
    assert result.code == 0
    assert "`import statehouse` finds this client" in result.out


def test_conflicting_distribution_is_reported(ctl, install):
    install("statehouse")
    install("statehouse-client")
    result = ctl("doctor")
    assert result.code == 1
    assert "statehouse and statehouse-client" in result.out
    assert "Create a new environment" in result.out


def test_missing_package_files_are_reported(ctl, tmp_path, monkeypatch):
    (tmp_path / "statehouse").mkdir()
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    monkeypatch.setattr(
        sys, "meta_path", [finder for finder in sys.meta_path if "PathFinder" in str(finder)]
    )
    monkeypatch.delitem(sys.modules, "statehouse", raising=False)
    result = ctl("-o", "json", "doctor")
    assert result.code == 1
    assert "finds no client" in json.loads(result.out)["problem"]
