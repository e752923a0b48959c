"""A command that runs in the test's process leaves the rest of the environment alone."""

import os
from types import SimpleNamespace
from unittest import mock

from tests.helpers.shell import Shell


def test_only_the_url_is_set_and_removed(monkeypatch):
    monkeypatch.delenv("STATEHOUSE_URL", raising=False)
    shell, before = Shell(SimpleNamespace(endpoints="127.0.0.1:1")), dict(os.environ)
    with (
        mock.patch("os.putenv", wraps=os.putenv) as putenv,
        mock.patch("os.unsetenv", wraps=os.unsetenv) as unsetenv,
    ):
        shell.output("--version")
    for function in putenv, unsetenv:
        assert [os.fsdecode(call.args[0]) for call in function.call_args_list] == ["STATEHOUSE_URL"]
    assert dict(os.environ) == before
