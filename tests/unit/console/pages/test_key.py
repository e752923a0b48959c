from datetime import UTC, datetime

from statehouse.console.pages.key import blame
from statehouse.models import Metadata

from statehouse import KeyVersion

NOON = datetime(2026, 3, 2, 12, tzinfo=UTC)


def versions(*values):
    """Return versions with these values, newest first."""
    return [
        KeyVersion(value, number, number, NOON, value is not None, "t", Metadata(), "a")
        for number, value in reversed(list(enumerate(values, 1)))
    ]


def test_each_field_is_attributed_to_its_last_change():
    fields = blame(versions({"a": 1, "b": 1}, {"a": 2, "b": 1}, {"a": 1, "b": 1, "c": None}))
    assert {name: version.version for name, version in fields.items()} == {"a": 3, "b": 1, "c": 3}


def test_blame_does_not_cross_a_delete():
    fields = blame(versions({"a": 1}, None, {"a": 1}))
    assert fields["a"].version == 3


def test_non_object_value_has_no_blame():
    assert blame([]) == {}
    assert blame(versions({"a": 1}, "text")) == {}
