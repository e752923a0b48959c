"""What text spells is the same on each Python, as a node and its client may run different ones."""

import pytest
from statehouse._shared.selection.typed_text import Kind, typed

NOON_US = 1_772_366_400_000_000
"""2026-03-01T12:00:00Z."""


@pytest.mark.parametrize(
    "clock",
    ["T12:00", " 12:00:00 UTC", "t12:00:00.000000999z", "T14:00+02", "T06:30:00 -0530\n"],
)
def test_a_time_has_one_value_in_each_spelling(clock):
    time = typed(f"2026-03-01{clock}")
    assert (time.kind, time.key) == (Kind.TIME, NOON_US)


@pytest.mark.parametrize(
    "text",
    [
        *["2026-03-01T24:00:00", "2026-03-01T12:00+00:90", "2026-03-01T12:00+24:00"],
        *["2026-03-01T12:00:00.", "2026-03-01x12:00", "2026-W09-7", "2026-02-30", "0000-01-01"],
        *["1_000", "\u0667", "NaN", "Infinity", "1e9999999", "9" * 60_000 + "x"],
    ],
    ids=lambda text: text[:30],
)
def test_what_only_some_parsers_accept_is_text(text):
    assert typed(text).kind is Kind.TEXT
