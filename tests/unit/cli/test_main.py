"""The program as a whole: settings, help, exit codes, errors, and how quickly it starts."""

from __future__ import annotations

import contextlib
import json
import os
import pty
import re
import resource
import socket
import subprocess
import sys
import threading
import tomllib
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.shell_completion import ShellComplete
from statehouse._ca import Authority
from statehouse.cli.main import COMMANDS, cli, run
from statehouse.console import server as program
from statehouse.errors import ConnectionError, StatehouseError

from tests.unit.cli.fake_client import FakeClient

ROOT = Path(__file__).resolve().parents[3]
STARTUP_TIME_MAX_S = 0.5


def test_every_command_is_listed_and_has_help(ctl):
    listed = ctl("--help")
    assert listed.code == 0
    for command in COMMANDS:
        assert f"\n  {command} " in listed.out
        shown = ctl(command, "--help")
        assert shown.code == 0
        assert not re.findall(r"^  .*[a-z]\.\.\.$", listed.out + shown.out, re.MULTILINE), "cut"


@pytest.mark.parametrize(
    ("typed", "meant"), [("helth", "health"), ("set", "put"), ("status", "cluster status")]
)
def test_a_mistyped_command_is_told_what_was_meant(ctl, typed, meant):
    assert f"Did you mean '{meant}'?" in ctl(typed, "a").err


def test_a_shell_completes_a_line_with_a_mistyped_command():
    assert ShellComplete(cli, {}, "statehousectl", "").get_completions(["helth"], "he")


def test_the_advice_for_a_time_without_zone_can_be_pasted(ctl):
    refused = ctl("get", "a", "k", "--at", "2031-05-01")
    advised = refused.err.split()[-1]
    assert ctl("get", "a", "k", "--at", advised).code != 2
    assert advised == "2031-05-01T00:00:00Z"


@pytest.mark.parametrize(
    "arguments",
    [
        ("nonsense",),
        ("get", "only-an-agent"),
        ("get", "a", "k", "--nonsense"),
        ("-o", "xml", "health"),
        ("get", "a", "k", "--at", ""),
        ("get", "a", "k", "--at", "2031-05-01T12:00:00"),
        ("get", "a", "k", "--at", "1", "--version", "1"),
        ("--timeout", "0", "health"),
        ("put", "a", "k"),
        ("put", "a", "k", "{"),
        ("put", "a", "k", "NaN"),
        ("put", "a", "k", '{"a":1,"a":2}'),
        ("put", "a", "k", "1", "--json", "--string"),
        ("put", "a", "k", "1", "--if-absent", "--if-version", "1"),
        ("explain", "a", "k", "--at", "1", "--version", "1"),
        ("diff", "a"),
        ("erase", "a", "--key", "k"),
        ("erase", "a", "--key", "k", "--reason", " "),
        ("label", "set", "a"),
        ("merge", "a", "b", "--choose", "mine"),
        ("merge", "a", "b", "--choose", "plan/=mine"),
        ("replay", "a", "--step", "--verify"),
        ("replay", "a", "--verify", "--run", "r"),
        ("replay", "a", "--step", "--limit", "1"),
        ("watch", "a", "--after", "-1"),
        ("verify", "--file", "not there"),
        ("dump", "a", "--history", "--format", "text"),
        ("access", "token", "new", "a", "--expires", "9999999w"),
    ],
)
def test_wrong_usage_is_exit_code_two_told_on_stderr(ctl, fake, arguments):
    ended = ctl(*arguments)
    assert ended.code == 2
    assert ended.out == ""
    assert "Error: " in ended.err
    assert fake.events == []


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (("--url", "http://x", "health"), "give plain host:port"),
        (("--credentials", "/none", "health"), "credentials /none: No such file"),
    ],
)
def test_a_wrong_setting_is_exit_code_two(capsys, arguments, reason):
    assert run(arguments) == 2
    assert reason in capsys.readouterr().err


def test_who_waits_at_a_terminal_soon_reads_for_what():
    reader, terminal = pty.openpty()
    command = [sys.executable, "-m", "statehouse.cli", "--url", "127.0.0.1:1", "get", "a", "k"]
    with subprocess.Popen(command, stderr=terminal) as waiting:
        os.close(terminal)
        told = os.read(reader, 1000)
        assert waiting.poll() is None
        waiting.kill()
    os.close(reader)
    assert told.startswith(b"trying again: no connection to 127.0.0.1:1; is statehoused running")


def test_who_meets_a_node_that_does_not_encrypt_reads_one_sentence(tmp_path):
    Authority.create(tmp_path / "secure", {"n1": ["127.0.0.1"]}, 1, datetime.now(UTC), 1)
    with socket.create_server(("127.0.0.1", 0)) as plain:

        def answer():
            with contextlib.suppress(OSError):
                while True:
                    with plain.accept()[0] as connection:
                        connection.recv(4096)
                        connection.sendall(b"not encrypted\r\n")

        threading.Thread(target=answer, daemon=True).start()
        url = f"127.0.0.1:{plain.getsockname()[1]}"
        command = ["--credentials", tmp_path / "secure/admin.toml", "--url", url, "health"]
        done = subprocess.run(
            [sys.executable, "-m", "statehouse.cli", *command],
            capture_output=True,
            text=True,
            check=False,
        )
        plain.shutdown(socket.SHUT_RDWR)
    assert done.returncode == 1
    assert "it does not encrypt: leave out the credentials" in done.stderr
    assert len(done.stderr.splitlines()) == 1


@pytest.mark.parametrize(
    ("command", "code"),
    [
        ("dump nobody -o dump.json", 1),
        ("dump nobody -o dump.json --history", 1),
        ("diff nobody 1 --exit-code", 2),
        ("replay nobody --verify", 1),
        ("restore nobody --at 1", 1),
    ],
)
def test_a_mistyped_agent_does_not_pass_for_an_empty_one(ctl, tmp_path, monkeypatch, command, code):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "dump.json").write_text("a good one")
    ctl("put", "a", "k", "1")
    refused = ctl(*command.split())
    assert (refused.code, refused.out) == (code, "")
    assert "'nobody' of namespace 'default' was never written to" in refused.err
    assert (tmp_path / "dump.json").read_text() == "a good one"


def test_an_error_of_the_cluster_is_one_sentence_on_stderr(ctl, fake):
    fake.failure = ConnectionError("no node answers at localhost:50051; is it running?")
    ended = ctl("health")
    assert (ended.code, ended.out) == (1, "")
    assert ended.err == "Error: no node answers at localhost:50051; is it running?\n"


def test_ctrl_c_is_exit_code_130(ctl, monkeypatch):
    def interrupted(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(FakeClient, "records", interrupted)
    assert ctl("keys", "a").code == 130


@pytest.mark.parametrize(
    "script", ["statehousectl", "statehoused", "statehouse-import", "statehouse-mcp"]
)
def test_ctrl_c_while_modules_load_is_the_same_and_no_traceback(script, tmp_path):
    (tmp_path / "click.py").write_text("import signal; signal.raise_signal(signal.SIGINT)")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    module, _, function = project["scripts"][script].partition(":")
    done = subprocess.run(
        [sys.executable, "-c", f"from {module} import {function}; {function}()"],
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (130, "")


def test_settings_come_from_options_before_the_environment(ctl, fake, monkeypatch):
    ctl("health")
    monkeypatch.setenv("STATEHOUSE_ADDR", "old:1")
    ctl("health")
    monkeypatch.setenv("STATEHOUSE_URL", "new:1,new:2")
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", "theirs")
    monkeypatch.setenv("STATEHOUSE_TIMEOUT", "5")
    ctl("health")
    ctl("--address", "given:1", "--namespace", "mine", "--timeout", "0.5", "health")
    ctl("--url", "given:2", "keys", "a", "--namespace", "after")
    assert fake.opened == [
        (None, "default", 30.0),
        ("old:1", "default", 30.0),
        ("new:1,new:2", "theirs", 5.0),
        ("given:1", "mine", 0.5),
        ("given:2", "after", 5.0),
    ]


def test_version_tells_that_of_the_cluster_and_dash_dash_version_its_own(ctl):
    assert ctl("version").out == "Version: 9.8.7\nGit SHA: abc1234\n"
    own = ctl("--version")
    assert own.code == 0
    assert own.out.startswith("statehousectl ")


def test_health_is_a_sentence_or_a_document(ctl):
    assert "Daemon is healthy" in ctl("health").out
    assert ctl("-o", "json", "health").out == '{\n  "status": "ok"\n}\n'


def test_nothing_is_coloured_when_it_is_not_a_terminal(ctl):
    assert "\x1b" not in ctl("health").out


def test_what_is_stored_cannot_steer_the_terminal(ctl, tmp_path):
    """Nor in JSON, which still reads as the same value."""
    evil = "\x1b[2J \x9b2J \u202egnp.exe \u2066x \x7f"
    ctl("put", "a", f"k{evil}", json.dumps({"v": evil}), "--reason", evil)
    ctl("put", "a", "plain", json.dumps(evil, ensure_ascii=False))
    for command in (
        *("keys a", "replay a", "replay a --verbose", "tail a", "watch a --after 0", "inspect a"),
        *("get a plain", "get a plain --pretty", "history a plain", "blame a", "dump a"),
        *(
            "diff a 0",
            "dump a --format text",
        ),
    ):
        for form in ([], ["-o", "json"]):
            ended = ctl(*form, *command.split())
            assert ended.code == 0, command
            assert not re.search("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202e\u2066]", ended.out), command
    assert json.loads(ctl("get", "a", "plain", "-o", "json").out)["value"] == evil


def test_a_name_in_an_error_cannot_either(ctl, fake):
    fake.failure = StatehouseError("agent 'x\x9b2J' is gone")
    assert ctl("health").err == "Error: agent 'x\\x9b2J' is gone\n"


@pytest.mark.parametrize("arguments", [["--help"], ["--version"], ["get", "--help"]])
def test_it_starts_at_once(arguments):
    # Once is enough; whatever else the machine does only ever adds.
    assert any(_seconds(arguments) < STARTUP_TIME_MAX_S for _ in range(5))


def _seconds(arguments: list[str]) -> float:
    """Of processor time: what the start costs, whatever else the machine does meanwhile."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(
        [sys.executable, "-m", "statehouse.cli", *arguments], check=True, capture_output=True
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def test_help_loads_neither_rich_nor_the_client_nor_the_server():
    program = (
        "import sys; from statehouse.cli.main import run; run(['--help']);"
        "print(sorted({'rich', 'grpc', 'rocksdict', 'pysyncobj', 'statehouse'} & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", program], check=True, capture_output=True)
    assert done.stdout.endswith(b"\n[]\n")


def test_a_reader_that_leaves_is_no_error_message():
    program = "from statehouse.cli.main import *; import click\n"
    program += "@click.command()\ndef much():\n    for _ in range(100_000): click.echo('x' * 80)\n"
    program += "LazyGroup.get_command = lambda *_: much\nsys.exit(run(['much']))"
    done = subprocess.run(
        ["bash", "-c", '"$0" -c "$1" | head -n 1; exit ${PIPESTATUS[0]}', sys.executable, program],
        capture_output=True,
        check=False,
        env=os.environ,
    )
    assert (done.returncode, done.stderr) == (141, b"")


def test_an_error_without_words_is_still_told(ctl, fake):
    fake.failure = StatehouseError()
    assert ctl("health").err.strip() not in ("", "Error:")


def test_who_has_closed_the_output_gets_no_traceback():
    command = [sys.executable, "-m", "statehouse.cli", "doctor"]
    done = subprocess.run(
        ["bash", "-c", '"$@" >&-', "-", *command], capture_output=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, b"")


def test_a_user_without_a_name_has_a_console(monkeypatch):
    """As in a container that runs under a number."""
    monkeypatch.setattr(os, "getuid", lambda: 12345)
    for name in ("LOGNAME", "USER", "LNAME", "USERNAME"):
        monkeypatch.delenv(name, raising=False)
    started = []
    monkeypatch.setattr(program, "run", lambda settings, *_: started.append(settings.actor))
    assert run(["console"]) == 0
    assert started == ["12345"]


def test_ctrl_c_takes_no_erasure_back_and_says_so(ctl, monkeypatch):
    def interrupted(*_, **__):
        raise KeyboardInterrupt

    monkeypatch.setattr(FakeClient, "erase", interrupted, raising=False)
    ended = ctl("erase", "a", "--key", "k", "--reason", "asked for")
    assert (ended.code, "erase again" in ended.err) == (130, True)
