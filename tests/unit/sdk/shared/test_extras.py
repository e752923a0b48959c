"""A missing extra or server is reported with the command that installs it."""

import re
import shlex
import sys
import tomllib
from importlib import import_module
from pathlib import Path

import pytest
from statehouse._shared import extras
from statehouse._shared.extras import FRAMEWORK_VERSIONS, MissingDependencyError, requires_extra
from statehouse.testing import Server

SDK = Path(__file__).resolve().parents[4] / "sdk"
DECLARED = tomllib.loads((SDK / "pyproject.toml").read_text())["project"]["optional-dependencies"]
FRAMEWORKS = [(extra, name) for extra, versions in FRAMEWORK_VERSIONS.items() for name in versions]


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Start with no installed package, and return a function that adds one's metadata."""

    def install(name, version):
        directory = tmp_path / f"{name.replace('-', '_')}-{version}.dist-info"
        directory.mkdir()
        (directory / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
        return directory

    others = [path for path in sys.path if "site-packages" not in path]
    monkeypatch.setattr(sys, "path", [str(tmp_path), *others])
    extras._warn_once_if_too_old.cache_clear()
    yield install
    extras._warn_once_if_too_old.cache_clear()


def test_missing_package_names_the_extra():
    with pytest.raises(MissingDependencyError) as raised, requires_extra("langgraph"):
        import_module("not_installed")
    assert 'pip install -e "./sdk[langgraph]"' in str(raised.value)
    assert raised.value.name == "not_installed"


def test_missing_statehouse_module_is_not_blamed_on_the_extra():
    with pytest.raises(ModuleNotFoundError) as raised, requires_extra("langgraph"):
        import_module("statehouse.not_a_module")
    assert "pip install" not in str(raised.value)


def test_an_installed_copy_is_not_told_to_become_editable(monkeypatch):
    monkeypatch.setattr(extras, "__file__", "/venv/site-packages/statehouse/_shared/extras.py")
    monkeypatch.setitem(sys.modules, "statehouse_server", None)
    with pytest.raises(MissingDependencyError, match=r'run: pip install "\.\[mcp\]"$'):
        extras.require_server("mcp")


def test_starting_a_node_requires_the_server(monkeypatch):
    monkeypatch.setitem(sys.modules, "statehouse_server", None)
    with pytest.raises(
        MissingDependencyError, match=r"pip install -e \. && pip install -e \./sdk$"
    ):
        Server().start()


def test_every_extra_named_in_the_code_is_declared():
    source = "".join(path.read_text("utf-8") for path in (SDK / "statehouse").rglob("*.py"))
    mentioned = set(re.findall(r'requires_extra\("([^"]+)"\)', source))
    assert mentioned
    assert mentioned <= set(DECLARED)


def test_every_extra_of_an_integration_has_minimum_versions():
    files = (SDK / "statehouse/integrations").rglob("*.py")
    source = "".join(path.read_text("utf-8") for path in files)
    mentioned = set(re.findall(r'requires_extra\("([^"]+)"\)', source))
    assert mentioned - {"postgres"} <= set(FRAMEWORK_VERSIONS)


@pytest.mark.parametrize(("extra", "package"), FRAMEWORKS)
def test_the_extras_require_the_supported_versions(extra, package):
    assert package + FRAMEWORK_VERSIONS[extra][package] in DECLARED[extra]


def test_the_installation_guide_lists_the_minimum_versions():
    guide = (SDK.parent / "docs/installation.md").read_text("utf-8")
    listed = dict(re.findall(r"^\| `([\w-]+)` \| ([\d.]+) \|$", guide, re.MULTILINE))
    assert listed == {
        package: FRAMEWORK_VERSIONS[extra][package].removeprefix(">=").partition(",")[0]
        for extra, package in FRAMEWORKS
        if extra != "export"
    }


@pytest.mark.parametrize(("extra", "package"), FRAMEWORKS)
@pytest.mark.parametrize("failure", [ImportError, ModuleNotFoundError, AttributeError])
def test_an_old_package_is_named_with_both_versions(install, extra, package, failure):
    install(package, "0.1.9")
    (required,) = (line for line in DECLARED[extra] if line.startswith(f"{package}>"))
    with pytest.raises(MissingDependencyError) as raised, requires_extra(extra):
        raise failure()
    minimum = re.search(r">=([\d.]+)", required)[1]
    assert f"{package} {minimum} or later, but 0.1.9 is installed" in str(raised.value)
    assert f'"{required}"' in str(raised.value)


@pytest.mark.parametrize(("version", "warnings"), [("0.1.65", 1), ("0.1.66", 0), ("0.2.0rc1", 0)])
def test_an_old_package_that_imports_logs_one_warning(install, caplog, version, warnings):
    install("claude-agent-sdk", version)
    for _ in range(2):
        with requires_extra("claude"):
            pass
    assert len(caplog.messages) == caplog.text.count(f"{version} is installed") == warnings


def test_the_advice_upgrades_related_packages_but_not_the_application(install):
    install("langgraph", "1.1.3")
    install("langgraph_checkpoint_sqlite", "2.0.11")
    install("langchain", "1.2.13")
    install("streamlit", "1.40.0")
    (install("langgraph-bot", "0.1") / "direct_url.json").write_text("{}")
    pip_command = extras.upgrade_advice("langgraph").splitlines()[1]
    assert shlex.split(pip_command)[3:] == [
        "langgraph>=1.2,<1.4",
        "langgraph-checkpoint>=4.1.1",
        "langchain>=1.2.13",
        "langgraph-checkpoint-sqlite>=2.0.11",
    ]


def test_the_advice_says_how_to_find_packages_that_the_upgrade_breaks(install):
    install("openai-agents", "0.2.4")
    _, pip_command, next_step, _ = extras.upgrade_advice("openai-agents").splitlines()
    assert pip_command.strip() == 'pip install --upgrade "openai-agents>=0.30"'
    assert "`pip check`" in next_step
