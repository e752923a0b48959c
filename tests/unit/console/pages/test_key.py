import asyncio
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from statehouse.console import blame
from statehouse.models import Metadata, Preview

from statehouse import KeyVersion

NOON = datetime(2026, 3, 2, 12, tzinfo=UTC)


def versions(*values):
    """Return versions with these values, newest first."""
    return [
        KeyVersion(value, number, number, NOON, value is not None, "t", Metadata(), "a")
        for number, value in reversed(list(enumerate(values, 1)))
    ]


def origins(history, read=None):
    """Return each field's version and whether it is certain. `read` collects the versions read."""

    async def read_versions(before, limit):
        page = [version for version in history if version.version < before][:limit]
        if read is not None:
            read.extend(page)
        return page

    fields = asyncio.run(blame.blame(history[:2], read_versions))
    return {name: (origin.version.version, origin.is_certain) for name, origin in fields.items()}


def test_each_field_is_attributed_to_its_last_change():
    history = versions({"a": 1, "b": 1}, {"a": 2, "b": 1}, {"a": 1, "b": 1, "c": None})
    assert origins(history) == {"a": (3, True), "b": (1, True), "c": (3, True)}


def test_blame_does_not_cross_a_delete():
    assert origins(versions({"a": 1}, None, {"a": 1})) == {"a": (3, True)}


def test_value_without_fields_has_no_blame():
    assert origins([]) == {}
    assert origins(versions({"a": 1}, "text")) == {}
    assert origins(versions({"a": 1}, {})) == {}


@pytest.mark.parametrize(("extra", "expected"), [(0, (1, True)), (1, (2, False))])
def test_blame_names_nobody_beyond_its_limit(extra, expected):
    count = blame.VERSIONS_MAX + extra
    history = versions(*({"fixed": 1, "count": number} for number in range(count)))
    assert origins(history) == {"fixed": expected, "count": (count, True)}


def test_fewer_versions_of_a_large_value_are_read():
    history, read = versions(*[{"text": "x" * 19_000}] * 400), []
    assert origins(history, read)["text"][1] is False
    assert 0 < len(read) * 19_000 <= blame.BYTES_MAX


@pytest.mark.parametrize(
    "loss",
    [
        {"value": None, "exists": False, "erased": True},
        {"value": None, "exists": False, "trimmed": True},
        {"value": Preview(start="{", size_bytes=50_000)},
    ],
)
def test_blame_names_nobody_after_a_version_that_cannot_be_compared(loss):
    *known, oldest = versions({"a": 1}, {"a": 1}, {"a": 1, "b": 1})
    assert origins([*known, replace(oldest, **loss)]) == {"a": (2, False), "b": (3, True)}
