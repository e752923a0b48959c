"""The serving certificate follows its files, and the health check follows the certificate."""

import asyncio
import ssl
from contextlib import suppress

import pytest
from statehouse.gateway.health import HealthCheck
from statehouse.gateway.tls import ServingCertificate

from statehouse import InvalidRequestError, UnavailableError
from tests.helpers.certificates import CertificateAuthority


def served(certificate, authority):
    """Return the certificate that a client gets who sends no server name."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = certificate.context.wrap_bio(up, down, server_side=True)
    client = authority.context(None).wrap_bio(down, up)
    for side in (client, server) * 2:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return ssl.DER_cert_to_PEM_cert(client.getpeercert(binary_form=True)).encode()


def test_new_files_are_served_once_they_match(tmp_path):
    authority, warnings = CertificateAuthority(tmp_path), []
    old, new = authority.make("user/web", age_days=2, days=1), authority.make("user/website")
    directory = authority.store("web", old)
    files = directory / "node.crt", directory / "node.key"
    certificate = ServingCertificate(*files, warnings.append)
    health = HealthCheck(lambda: asyncio.sleep(0, True), certificate)
    with pytest.raises(UnavailableError, match="has expired"):
        asyncio.run(health.require_ready())
    files[0].write_bytes(new.certificate)
    assert [served(certificate, authority) for _ in range(2)] == [old.certificate] * 2
    assert len(warnings) == 1
    files[1].write_bytes(new.key)
    assert served(certificate, authority) == new.certificate
    asyncio.run(health.require_ready())


@pytest.mark.parametrize("name", ["node.crt", "node.key"])
def test_file_from_windows_is_served_or_its_encoding_is_named(tmp_path, name):
    authority = CertificateAuthority(tmp_path)
    pair = authority.make("user/web")
    directory = authority.store("web", pair)
    files, text = (directory / "node.crt", directory / "node.key"), (directory / name).read_text()
    (directory / name).write_text(text, "utf-8-sig", newline="\r\n")
    assert served(ServingCertificate(*files, pytest.fail), authority) == pair.certificate
    (directory / name).write_text(text, "utf-16", newline="\r\n")
    with pytest.raises(InvalidRequestError, match=f"{name} is not UTF-8"):
        ServingCertificate(*files, pytest.fail)
