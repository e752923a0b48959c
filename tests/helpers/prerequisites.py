"""Skips tests whose prerequisites are missing, except in CI, where they fail."""

import os

import pytest


def skip_if(reason: str) -> None:
    """Skip the test if `reason` is not empty, or fail it if CI is set."""
    if not reason:
        return
    if os.environ.get("CI"):
        pytest.fail(f"CI has to run this test, but {reason}")
    pytest.skip(reason)
