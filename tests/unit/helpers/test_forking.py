import json
import os
import signal
import subprocess
import sys

import psutil
import pytest
from statehouse.testing import Server

from tests.helpers import forking
from tests.helpers.waiting import eventually

pytestmark = pytest.mark.linux

IS_FORKED = "import sys; print('statehouse_server.daemon' in sys.modules)"
SURROUNDINGS = """
import json, os, signal, sys
print(json.dumps([
    sys.argv, sys.stdin.read(), os.getcwd(), sorted(os.environ.items()), os.umask(0),
    os.getsid(0) == os.getpid(), os.getppid(), sorted(os.listdir("/proc/self/fd")),
    [repr(signal.getsignal(number)) for number in range(1, 32)],
    open("/proc/self/cmdline").read().rstrip("\\0"),
]))
print("to standard error", file=sys.stderr)
sys.exit(3)
"""
WAITING = "import os, signal; print(os.getpid(), flush=True); signal.pause()"


def program(code, python=sys.executable):
    return [python, "-c", forking.script("statehouse_server", code)]


def is_forked(python=sys.executable, **options):
    output = forking.run(program(IS_FORKED, python), capture_output=True, check=True, **options)
    return output.stdout == b"True\n"


def test_fork_has_the_surroundings_of_an_executed_program(tmp_path):
    options = {"input": "é", "text": True, "capture_output": True, "cwd": tmp_path, "umask": 0o27}
    options |= {"env": os.environ | {"COLOR": "red"}, "start_new_session": True}
    command = [*program(SURROUNDINGS), "an argument"]
    forked, executed = forking.run(command, **options), subprocess.run(command, **options)
    assert is_forked(**{name: options[name] for name in ("cwd", "env", "umask")})
    assert json.loads(forked.stdout) == json.loads(executed.stdout)
    assert (forked.returncode, forked.stderr) == (3, executed.stderr)


def test_node_of_the_testing_package_is_forked():
    with Server() as server:
        # Only a fork has the preloader's padding after its arguments.
        assert psutil.Process(server._process.pid).cmdline()[-1] == ""


def test_program_with_the_environment_of_a_command_is_forked():
    assert is_forked(env={"GRPC_VERBOSITY": "ERROR"} | dict(os.environ))


def test_program_with_another_python_path_is_executed(tmp_path):
    assert not is_forked(env=os.environ | {"PYTHONPATH": str(tmp_path)})


def test_program_with_another_resource_limit_is_executed():
    command = ["sh", "-c", 'ulimit -f 99; exec "$@"', "sh"]
    command += program(IS_FORKED, forking.commands() / "python")
    assert subprocess.check_output(command) == b"False\n"


@pytest.mark.cold_start
def test_marked_test_executes_its_programs():
    assert not is_forked()
    assert not is_forked(forking.commands() / "python")


def test_stand_in_exits_with_the_code_of_its_fork():
    python = forking.commands() / "python"
    assert is_forked(python)
    assert subprocess.run(program("raise SystemExit(3)", python)).returncode == 3


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_signal_for_a_stand_in_ends_its_fork(number):
    command = program(WAITING, forking.commands() / "python")
    with subprocess.Popen(command, stdout=subprocess.PIPE) as stand_in:
        fork = psutil.Process(int(stand_in.stdout.readline()))
        stand_in.send_signal(number)
    assert fork.pid != stand_in.pid
    assert stand_in.returncode == -number
    eventually(lambda: not fork.is_running())
