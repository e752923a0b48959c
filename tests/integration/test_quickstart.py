"""scripts/quickstart works with nothing but Python and a fresh checkout."""

import os
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

ROOT = Path(__file__).resolve().parents[2]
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


def test_help_runs_no_step():
    output = subprocess.check_output([ROOT / "scripts" / "quickstart", "--help"], text=True)
    assert output.startswith("usage: quickstart")
    assert "Starting three nodes" not in output


def test_a_slow_installation_is_not_cut_short(monkeypatch):
    timeouts = []

    def interrupt(arguments, *, timeout, **_):
        timeouts.append((Path(arguments[-1]).name, timeout))
        raise KeyboardInterrupt

    main = runpy.run_path(str(ROOT / "scripts" / "quickstart"))["main"]
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", dict(os.environ))
        patch.setattr(subprocess, "run", interrupt)
        assert main() == 130
    assert timeouts == [("environment.py", None)]


def _files(checkout: Path) -> set[str]:
    paths = (path.relative_to(checkout) for path in checkout.rglob("*") if path.is_file())
    return {str(path) for path in paths if not {".venv", "__pycache__"} & set(path.parts)}


def _processes_using(directory: Path) -> list[str]:
    command_lines = (" ".join(p.info["cmdline"] or ()) for p in psutil.process_iter(["cmdline"]))
    return [line for line in command_lines if str(directory) in line]
