from datetime import UTC, datetime

from statehouse.console.pages.key import blame

from statehouse import KeyVersion, Metadata

NOON = datetime(2026, 3, 2, 12, tzinfo=UTC)


def versions(*values):
    """The newest first, as the page reads them."""
    return [
        KeyVersion(value, number, number, NOON, value is not None, "t", Metadata(), "a")
        for number, value in reversed(list(enumerate(values, 1)))
    ]


def test_each_field_names_the_version_since_which_it_is_so():
    found = blame(versions({"a": 1, "b": 1}, {"a": 2, "b": 1}, {"a": 1, "b": 1, "c": None}))
    assert {name: version.version for name, version in found.items()} == {"a": 3, "b": 1, "c": 3}


def test_a_delete_ends_what_was_before():
    found = blame(versions({"a": 1}, None, {"a": 1}))
    assert found["a"].version == 3


def test_what_has_no_fields_has_no_blame():
    assert blame([]) == {}
    assert blame(versions({"a": 1}, "text")) == {}
