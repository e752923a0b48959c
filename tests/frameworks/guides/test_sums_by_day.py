"""Runs the DuckDB recipe of "Queries across agents" on invoices of several shapes."""

import os
import re
import subprocess
import sys
from decimal import Decimal
from pathlib import Path
from uuid import uuid4

import pytest

from tests.helpers import markdown

PAGE = Path(__file__).parents[3] / "docs" / "sdk" / "queries.md"


@pytest.fixture
def client(statehouse_server, monkeypatch):
    namespace = uuid4().hex
    monkeypatch.setenv("STATEHOUSE_URL", statehouse_server.url)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", namespace)
    with statehouse_server.client(namespace=namespace) as client:
        yield client


@pytest.mark.usefixtures("commands")
def test_the_sums_are_exact_and_by_the_day_in_utc(client, tmp_path):
    invoices = [
        ("2026-03-01", 300),
        ("2026-03-02T00:30:00+02:00", Decimal("0.10")),
        ("2026-03-01T23:59:59Z", 0.2),
        ("2026-03-02T00:00:00", 7000),
    ]
    for number, (opened, amount) in enumerate(invoices):
        client.put(f"invoice/{number}", "invoice", {"opened": opened, "amount": amount})
    client.put("invoice/0", "draft", {"opened": "2026-03-01", "amount": 1})

    section = PAGE.read_text("utf-8").partition("## Sums by day")[2]
    export, script = markdown.snippets(PAGE.name, section)
    markdown.run([export], directory=tmp_path, environment=os.environ, replacements={})
    printed = subprocess.check_output(
        [sys.executable, "-c", script.code],
        cwd=tmp_path,
        env=os.environ | {"TZ": "Asia/Tokyo", "PYTHONUTF8": "1"},
        encoding="utf-8",
    )
    sums = re.findall(r"(\d{4}-\d\d-\d\d)\D+([\d.]+)", printed)
    assert sums == [("2026-03-01", "300.30"), ("2026-03-02", "7000.00")]
