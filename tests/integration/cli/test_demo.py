"""`statehousectl demo`, as a process in the shell of someone who has a real application."""

import os
import select
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.helpers.console import Browser, get, text_of
from tests.helpers.waiting import eventually

pytestmark = pytest.mark.slow

# Like many browsers, it does not return before the page has loaded.
BROWSER = """
import sys, urllib.request as web
page = web.build_opener(web.HTTPCookieProcessor).open(sys.argv[1]).read()
open("page.html", "wb").write(page)
"""


@pytest.fixture
def scratch(tmp_path):
    (tmp_path / "scratch").mkdir()
    return tmp_path / "scratch"


@contextmanager
def running_demo(scratch, **environment):
    (scratch.parent / "browser.py").write_text(BROWSER)
    environment |= {"TMPDIR": str(scratch), "BROWSER": f"'{sys.executable}' browser.py %s"}
    with subprocess.Popen(
        [sys.executable, "-m", "statehouse.cli", "demo"],
        cwd=scratch.parent,
        env=os.environ | environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as demo:
        try:
            yield demo
        finally:
            demo.kill()


def test_opens_the_wrong_answer_without_touching_production(scratch, tmp_path):
    page = tmp_path / "page.html"
    with socket.create_server(("127.0.0.1", 0)) as production:
        address = f"127.0.0.1:{production.getsockname()[1]}"
        with running_demo(
            scratch,
            STATEHOUSE_URL=address,
            STATEHOUSE_CREDENTIALS="production.toml",
            STATEHOUSE_NAMESPACE="production",
            STATEHOUSE_USER_METADATA="customer",
            LANGSMITH_TRACING="true",
            LANGSMITH_ENDPOINT=f"http://{address}",
        ) as demo:
            url = demo.stdout.readline().strip()
            assert url, demo.stderr.read()
            eventually(lambda: page.exists() and b"The wrong words" in page.read_bytes())
            assert "Happy to help! You have a whole year to return it" in page.read_text("utf-8")
            assert "mallory" in text_of(get(Browser(url), "/threads?q=head+office"))
            demo.terminate()
            _, notes = demo.communicate()
        assert select.select([production], [], [], 0)[0] == []
    assert demo.returncode == 0
    assert 'Select "a whole year"' in notes
    assert notes.endswith("go to:\n")
    assert list(scratch.iterdir()) == []


def test_interrupt_while_the_node_starts_leaves_nothing(scratch):
    with running_demo(scratch) as demo:
        eventually(lambda: list(scratch.glob("statehouse-demo-*/*")))
        demo.send_signal(signal.SIGINT)
        _, notes = demo.communicate()
    assert demo.returncode == 130
    assert "Traceback" not in notes
    assert list(scratch.iterdir()) == []


@pytest.mark.parametrize(
    ("module", "first"),
    [("langchain_core", ""), ("statehouse_server", "pip install -e . && ")],
)
def test_missing_package_gives_one_install_command(module, first):
    script = (
        f"import sys; sys.modules[{module!r}] = None; import statehouse.cli.main as m; m.main()"
    )
    result = subprocess.run(
        [sys.executable, "-c", script, "demo"], capture_output=True, text=True, check=False
    )
    _, message = result.stderr.splitlines()
    assert result.returncode == 1
    assert message.endswith(f'run: {first}pip install -e "./sdk[langgraph]"')
