"""Redaction skips most fields of the commonest results, so a new field must not escape it."""

from dataclasses import fields

import pytest
from statehouse.conversations._threads import redaction

TYPES_WITH_RECORDS = ("Any", "Operation", "StateResult", "KeyVersion", "Change", "MergedKey")


@pytest.mark.parametrize(("model", "examined"), redaction._FIELDS_WITH_RECORDS.items())
def test_every_field_that_can_hold_a_record_is_examined(model, examined):
    with_records = {
        field.name
        for field in fields(model)
        if any(name in str(field.type) for name in TYPES_WITH_RECORDS)
    }
    assert with_records == set(examined)
