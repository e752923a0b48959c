"""The importer's warning about ids that cannot be erased."""

from contextlib import nullcontext

import pytest
from statehouse.integrations._base.database import Database
from statehouse.integrations._base.migration import Migration


def warnings_for(name):
    notes = []
    Migration(Database(None, {}), nullcontext, print, notes.append).warn_of_personal_ids(
        "ids", [name]
    )
    return notes


@pytest.mark.parametrize(
    "name",
    [
        "ada@example.com",
        "support:ada+1@example.co.uk:7",
        "5511999998888",
        "5511999998888@s.whatsapp.net",
        "whatsapp:+4915112345678",
        "wa_4915112345678",
        "(415) 555-0100",
    ],
)
def test_emails_and_phone_numbers_are_counted_but_not_shown(name):
    (warning,) = warnings_for(name)
    assert warning.startswith("warning: 1 ids look like")
    assert name not in warning


@pytest.mark.parametrize(
    "name",
    [
        "ticket-1043",
        "@ada",
        "12345678-1234-4234-8234-123456789012",
        "2026-01-02 10",
        "a1234567890f",
    ],
)
def test_other_ids_cause_no_warning(name):
    assert warnings_for(name) == []
