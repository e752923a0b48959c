"""The client warns before its certificate expires, and reports the expiry afterwards."""

from datetime import UTC, datetime, timedelta

import pytest
from statehouse._client.transport.certificate_problems import problem, warn_if_expiring
from statehouse._shared import x509
from statehouse._shared.ca import CertificateAuthority
from statehouse.config import Credentials, resolve
from statehouse.errors import StatehouseError

from statehouse import Statehouse


@pytest.fixture
def issue(tmp_path):
    """Return a function that issues a certificate, and returns its file and expiry."""

    def issue(days, days_left):
        now = datetime.now(UTC)
        CertificateAuthority.create(tmp_path / "ca", {"n1": ["127.0.0.1"]}, 1, now, 365)
        issued_at = now - timedelta(days=days - days_left)
        CertificateAuthority(tmp_path / "ca", issued_at, days).issue_user("ada")
        return tmp_path / "ca" / "ada.toml", issued_at + timedelta(days=days)

    return issue


@pytest.mark.parametrize(
    ("days", "days_left", "warnings"), [(365, 13, 1), (365, 15, 0), (3, 2, 0), (36500, 36500, 0)]
)
def test_warning_is_logged_once_shortly_before_expiry(issue, caplog, days, days_left, warnings):
    file, expiry = issue(days, days_left)
    credentials = resolve(None, None, None, {}, file).credentials
    warn_if_expiring(credentials)
    warn_if_expiring(credentials)
    assert len(caplog.messages) == warnings
    assert all(f"{file} expires on {expiry:%Y-%m-%d}" in text for text in caplog.messages)
    assert not problem(credentials)


def test_connection_error_names_the_expiry(issue):
    file, expiry = issue(365, -1)
    with (
        Statehouse(credentials=file, timeout=0.5) as client,
        pytest.raises(StatehouseError, match=f"ada.toml expired on {expiry:%Y-%m-%d}"),
    ):
        client.cluster.status("127.0.0.1:1")


@pytest.mark.parametrize("body", ["", "MA==", "MAMCAQE=", "not base64!"])
def test_malformed_certificate_is_left_to_tls(body):
    pem = f"-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----"
    assert not problem(Credentials("", pem))


def test_expiry_of_the_ca_is_named():
    now = datetime.now(UTC)
    old_ca = x509.create_ca(now - timedelta(days=x509.CA_DAYS + 1))
    # Our own CA would not let a certificate outlive it, but another may.
    renewed_ca = old_ca._replace(certificate=x509.cross_sign(old_ca, old_ca.certificate, now))
    user = x509.issue_certificate(renewed_ca, "user/ada", [], now, 30).certificate.decode()
    assert not problem(Credentials(renewed_ca.certificate.decode(), user))
    message = problem(Credentials(old_ca.certificate.decode(), user))
    assert message.startswith("a CA of the client certificate")
