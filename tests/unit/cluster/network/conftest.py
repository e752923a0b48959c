"""Fixtures of the tests of peer connections."""

from pathlib import Path

import pytest

from tests.helpers.certificates import CertificateAuthority


@pytest.fixture
def ca(tmp_path: Path) -> CertificateAuthority:
    return CertificateAuthority(tmp_path)
