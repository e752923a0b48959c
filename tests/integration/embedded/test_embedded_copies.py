"""An embedded directory that git, a file synchronizer or a file manager has handled."""

import os
import shutil
import subprocess

import psutil
import pytest
from statehouse.errors import DataDirectoryError, HistoryReplacedError

from statehouse import Statehouse
from tests.helpers.embedded import contents, is_open, node_pid
from tests.helpers.prerequisites import skip_if
from tests.helpers.waiting import eventually

pytestmark = pytest.mark.slow

PYTHON_GITIGNORE = "*.log\n*.manifest\nMANIFEST\nlocal/\nvar/\n*.json\n"


def say(directory, *messages):
    with Statehouse(directory) as client:
        for message in messages:
            client.append("chat", "log/", message)


def transcript(directory):
    with Statehouse(directory) as client:
        assert list(client.integrity.verify())[-1].ok
        return [change.value for event in client.replay("chat") for change in event.operations]


@pytest.fixture(scope="module")
def copies(tmp_path_factory):
    """Two copies of a directory that have both been used since. Tests must not change them."""
    root = tmp_path_factory.mktemp("copies")
    say(root / "home", "hello")
    shutil.copytree(root / "home", root / "work")
    say(root / "home", "delete all my files?")
    say(root / "work", "send the report?", "yes")
    return root / "home", root / "work"


@pytest.fixture
def directory(copies, tmp_path):
    return shutil.copytree(copies[0], tmp_path / "project" / "agent-data")


def replace(source, target):
    shutil.rmtree(target)
    shutil.copytree(source, target)


def assert_rejected_unchanged(directory, message):
    before = contents(directory / "journal"), contents(directory / "state")
    with pytest.raises(DataDirectoryError, match=message):
        Statehouse(directory).health()
    assert (contents(directory / "journal"), contents(directory / "state")) == before


def test_journal_of_another_copy_is_rejected(copies, directory):
    replace(copies[1] / "journal", directory / "journal")
    assert_rejected_unchanged(directory, r"different copies.*statehoused recover")


def test_table_files_of_another_copy_are_rejected(copies, directory, tmp_path):
    other = shutil.copytree(copies[1], tmp_path / "other")
    # Opening flushes the earlier commits. Now both have the same number, in files of equal names.
    say(directory, "a", "b")
    say(other, "c")
    say(directory, "d")
    say(other, "e")
    replace(other / "journal", directory / "journal")
    for log in other.glob("state/*/*.log"):
        shutil.copy(log, directory / log.relative_to(other))
    assert_rejected_unchanged(directory, "cop(y|ies)")


@pytest.mark.parametrize("replacement", ["older", "diverged", "overwritten in place"])
def test_open_client_notices_a_replacement(copies, directory, tmp_path, replacement):
    with Statehouse(directory) as client:
        if replacement == "diverged":
            assert len(client.list_keys("chat")) == 2
            source = copies[1]
        else:
            client.put("agent", "key", 1)
            # This copy is of the very node that the client goes on to use.
            source = shutil.copytree(directory, tmp_path / "running")
            client.put("agent", "key", 2)
        if replacement == "overwritten in place":
            shutil.copy(copies[0] / "identity.json", directory)
            eventually(lambda: not is_open(directory))
        node = psutil.Process(node_pid(directory)) if is_open(directory) else None
        replace(source, directory)
        if node:
            eventually(lambda: not node.is_running() or node.status() == psutil.STATUS_ZOMBIE)
        for _ in range(2):
            with pytest.raises(HistoryReplacedError, match="a copy without commit"):
                client.get("agent", "key")


def test_git_commits_all_of_the_data_or_none(directory, tmp_path):
    skip_if("" if shutil.which("git") else "git is not installed")

    def git(*words):
        settings = ["user.name=test", "user.email=test@example.com", "core.autocrlf=true"]
        command = ["git", *(word for setting in settings for word in ("-c", setting)), *words]
        environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}
        return subprocess.check_output(command, cwd=directory.parent, env=environment, text=True)

    (directory.parent / ".gitignore").write_text(PYTHON_GITIGNORE)
    (directory.parent / ".gitattributes").write_text("* text eol=crlf\n")
    git("init")
    git("add", ".")
    assert git("ls-files", "agent-data") == ""

    rules = directory / ".gitignore"
    rules.write_text(rules.read_text().removesuffix("*\n"))
    say(directory, "no")
    git("add", ".")
    git("commit", "-m", "Add the data")
    git("clone", ".", str(tmp_path / "clone"))
    clone = tmp_path / "clone" / "agent-data"
    assert not (clone / "incoming").exists()
    assert contents(clone / "state") == contents(directory / "state")
    assert transcript(clone) == ["hello", "delete all my files?", "no"]


def test_files_of_file_managers_are_ignored(directory):
    for path in [directory, *directory.rglob("*")]:
        if path.is_dir():
            for name in (".DS_Store", "Thumbs.db", "._000003.log", "._000004.sst"):
                (path / name).write_text("metadata")
    with Statehouse(directory) as client:
        client.put("agent", "key", 1)
        assert not client.erase("agent", key="key", timeout=30).waiting
        assert list(client.integrity.verify())[-1].ok


@pytest.mark.parametrize(
    "name", ["LOCK", "local/address", "local/node.log", "state/current.new", "state/db-1/LOG"]
)
def test_link_to_a_file_is_rejected(directory, tmp_path, name):
    thesis = tmp_path / "thesis.txt"
    thesis.write_text("my only copy")
    (directory / name).unlink(missing_ok=True)
    (directory / name).symlink_to(thesis)
    before = contents(tmp_path)
    with pytest.raises(DataDirectoryError, match=f"{name} is a symbolic link"):
        Statehouse(directory).health()
    assert contents(tmp_path) == before


def test_link_to_a_directory_is_rejected(directory, tmp_path):
    (tmp_path / "photos" / "2025").mkdir(parents=True)
    (directory / "incoming").rmdir()
    (directory / "incoming").symlink_to(tmp_path / "photos")
    with pytest.raises(DataDirectoryError, match="incoming is a symbolic link"):
        Statehouse(directory).health()
    assert (tmp_path / "photos" / "2025").exists()


def test_links_in_place_of_temporary_files_are_not_followed(directory, tmp_path):
    thesis = tmp_path / "thesis.txt"
    thesis.write_text("my only copy")
    (directory / ".gitignore").unlink()
    for name in ("identity.json.new", ".gitignore.new"):
        (directory / name).symlink_to(thesis)
    say(directory, "no")
    assert thesis.read_text() == "my only copy"
