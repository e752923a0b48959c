"""scripts/quickstart works with nothing but Python and a fresh checkout."""

import json
import os
import runpy
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

ROOT = Path(__file__).resolve().parents[3]
TIME_MAX_S = 280


@pytest.mark.slow
@pytest.mark.timeout(TIME_MAX_S + 60)
def test_quickstart_succeeds_on_a_fresh_checkout_and_cleans_up(tmp_path):
    checkout = tmp_path / "statehouse"  # the name that git clone uses
    shutil.copytree(
        ROOT,
        checkout,
        ignore=shutil.ignore_patterns(".*", "*.egg-info", "__pycache__", "build", "node_modules"),
    )
    # A failed first attempt on Debian without python3-venv leaves such an environment.
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", checkout / ".venv"], check=True)
    before = _files(checkout)
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    environment = {**os.environ, "TMPDIR": str(scratch)}
    environment.pop("VIRTUAL_ENV", None)
    quickstart = checkout / "scripts" / "quickstart"
    result = subprocess.run(
        [quickstart],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
        timeout=TIME_MAX_S,
    )
    assert result.returncode == 0, f"{result.stdout}\n{result.stderr}"
    assert "each exactly once, the same on all three nodes" in result.stdout
    assert "statehousectl demo" in result.stdout
    assert list(scratch.iterdir()) == []
    assert _processes_using(scratch) == []
    assert _files(checkout) == before
    # A script next to the checkout must import the package, not the checkout directory.
    command = [checkout / ".venv" / "bin" / "python", "-c", "from statehouse import Statehouse"]
    subprocess.run(command, cwd=tmp_path, check=True)
    # A second run installs nothing.
    install = [sys.executable, checkout / "scripts" / "environment.py"]
    assert subprocess.run(install, capture_output=True, check=True).stdout == b""
    # It also cleans up when its output is closed early, as by `scripts/quickstart | head`.
    with subprocess.Popen([quickstart], env=environment, stdout=subprocess.PIPE) as piped:
        assert any(b"Asking the agent" in line for line in piped.stdout)
    assert _processes_using(scratch) == []
    assert list(scratch.iterdir()) == []


@pytest.fixture
def quickstart(tmp_path):
    """The running script, with this environment as its .venv, and its nodes in `tmp_path/tmp`."""
    for directory in ("scripts", "docs", "tmp"):
        (tmp_path / directory).mkdir()
    (tmp_path / "docs/page.md").write_text("backup, backup, approval")
    (tmp_path / "docs/other.md").write_text("backup, approval, approval")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    shutil.copytree(
        ROOT / "examples/agent_research",
        tmp_path / "examples/agent_research",
        ignore=shutil.ignore_patterns("*.md"),
    )
    (tmp_path / "scripts/environment.py").touch()
    (tmp_path / "scripts/local_cluster.py").symlink_to(ROOT / "scripts/local_cluster.py")
    command = [sys.executable, shutil.copy(ROOT / "scripts/quickstart", tmp_path / "scripts")]
    environment = {**os.environ, "TMPDIR": str(tmp_path / "tmp")}
    # If the tests run under `nohup`, the script would inherit an ignored SIGHUP.
    previous = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)
    signal.signal(signal.SIGHUP, previous)
    with process:
        yield process


@pytest.mark.slow
def test_it_shows_the_answers_and_whole_lines_of_the_replay(quickstart):
    lines = quickstart.communicate()[0].splitlines()
    assert quickstart.returncode == 0
    answers = " ".join(line for line in lines if line.startswith("  > "))
    assert "Start with docs/other.md" in answers
    assert "Start with docs/page.md" in answers
    replayed = [line for line in lines if line.startswith("  commit=")]
    tool, tool_done, plan, answer, answer_done = [line.rpartition("  ")[2] for line in replayed]
    assert tool.startswith('{"tool":"write_report"')
    assert tool_done == answer_done == "done: false -> true"
    assert json.loads(answer)["result"]["text"].startswith("Start with docs/page.md")
    # `replay` itself cuts a value that does not fit its line, and marks the cut.
    assert plan.startswith('{"action":{"tool":"final"')
    for line in replayed:
        assert line.count("{") == line.count("}") or line.endswith("..."), line
        assert "n_fields" not in line


@pytest.mark.parametrize("name", ["SIGTERM", "SIGHUP"])
def test_a_signal_stops_the_nodes(quickstart, tmp_path, name):
    assert any("Asking the agent" in line for line in quickstart.stdout)
    assert len(_processes_using(tmp_path / "tmp")) >= 3
    quickstart.send_signal(signal.Signals[name])
    quickstart.communicate()
    assert quickstart.returncode == 128 + signal.Signals[name]
    assert _processes_using(tmp_path / "tmp") == []
    assert list((tmp_path / "tmp").iterdir()) == []


def test_help_runs_no_step():
    output = subprocess.check_output([ROOT / "scripts" / "quickstart", "--help"], text=True)
    assert output.startswith("usage: quickstart")
    assert "Starting three nodes" not in output


def test_a_slow_installation_is_not_cut_short(monkeypatch):
    timeouts, handlers = [], {}

    def interrupt(arguments, *, timeout, **_):
        timeouts.append((Path(arguments[-1]).name, timeout))
        handlers[signal.SIGTERM](signal.SIGTERM, None)

    main = runpy.run_path(str(ROOT / "scripts" / "quickstart"))["main"]
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", dict(os.environ))
        patch.setattr(subprocess, "run", interrupt)
        patch.setattr(signal, "signal", handlers.__setitem__)
        with pytest.raises(SystemExit, match="143"):
            main()
    assert timeouts == [("environment.py", None)]


def _files(checkout: Path) -> set[str]:
    paths = (path.relative_to(checkout) for path in checkout.rglob("*") if path.is_file())
    return {str(path) for path in paths if not {".venv", "__pycache__"} & set(path.parts)}


def _processes_using(directory: Path) -> list[str]:
    command_lines = (" ".join(p.info["cmdline"] or ()) for p in psutil.process_iter(["cmdline"]))
    return [line for line in command_lines if str(directory) in line]
