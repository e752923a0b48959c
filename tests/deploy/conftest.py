"""These tests run only inside the lab of lab/sandbox.py."""

import pytest

from tests.deploy.lab import sandbox
from tests.helpers.prerequisites import skip_if


@pytest.fixture(scope="module", autouse=True)
def _require_lab() -> None:
    skip_if("" if sandbox.STATE.is_mount() else "it needs the lab: run scripts/tools/check_deploy")
