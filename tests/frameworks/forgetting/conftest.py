"""Fixtures of the tests of `forgetting`."""

import json

import pytest
from statehouse.cli.main import run


@pytest.fixture
def file(tmp_path):
    return tmp_path / "copy.jsonl"


@pytest.fixture
def ctl(url, client, capsys):
    def output(*arguments, code=0):
        assert run(["--url", url, "--namespace", client.namespace, "forget", *arguments]) == code
        captured = capsys.readouterr()
        return json.loads(captured.out) if "json" in arguments else "".join(captured)

    return output
