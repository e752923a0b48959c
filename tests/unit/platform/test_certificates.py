"""What we say of a certificate equals what gRPC does with it. OpenSSL's command issues them."""

import shutil
import subprocess
from codecs import BOM_UTF8
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import grpc
import pytest
from statehouse._client.transport.certificate_problems import problem, warn_if_expiring
from statehouse.config import Credentials
from statehouse_cluster.network import certificates as node_certificates
from statehouse_cluster.network.certificates import CertificateError, NodeCertificates

from tests.helpers.prerequisites import skip_if

CURVE = "ec -pkeyopt ec_paramgen_curve:"
KEYS = {
    "P-256": CURVE + "P-256",
    "P-384": CURVE + "P-384",
    "P-521": CURVE + "P-521",
    "brainpool": CURVE + "brainpoolP256r1",
    "Ed25519": "ed25519",
    "Ed448": "ed448",
    "RSA": "rsa:2048",
    "RSA-PSS": "rsa-pss -pkeyopt rsa_keygen_bits:2048",
}
CA = ["basicConstraints=critical,CA:TRUE", "keyUsage=keyCertSign"]
LEAF = ["basicConstraints=CA:FALSE", "subjectAltName=URI:statehouse://node/n1,IP:127.0.0.1"]


@pytest.fixture
def issue(tmp_path):
    """Return a function that writes NAME.crt and NAME.key, and returns the certificate."""
    has_openssl_3 = shutil.which("openssl") and subprocess.check_output(
        ["openssl", "version"]
    ).startswith(b"OpenSSL 3")
    skip_if("" if has_openssl_3 else "OpenSSL 3 is not installed")

    def issue(name, issuer, extensions, key="P-256", days=365, options=""):
        line = f"openssl req -x509 -nodes -newkey {KEYS[key]} -keyout {name}.key -out {name}.crt"
        line += f" -subj /CN={name} -days {days} {options}"
        line += f" -CA {issuer}.crt -CAkey {issuer}.key" if issuer else ""
        line += "".join(f" -addext {extension}" for extension in extensions)
        subprocess.run(line.split(), cwd=tmp_path, check=True, capture_output=True)
        return (tmp_path / f"{name}.crt").read_text()

    return issue


def load(directory):
    return NodeCertificates(directory, "n1", ["127.0.0.1"], lambda _: None, lambda _: None)


def grpc_connects(ca, certificate, key):
    server = grpc.server(ThreadPoolExecutor(1))
    credentials = grpc.ssl_server_credentials([(key, certificate)], ca, require_client_auth=True)
    try:
        port = server.add_secure_port("127.0.0.1:0", credentials)
    except RuntimeError:
        return False
    server.start()
    credentials = grpc.ssl_channel_credentials(ca, key, certificate)
    try:
        with (
            grpc.secure_channel(f"127.0.0.1:{port}", credentials) as channel,
            pytest.raises(grpc.RpcError) as error,
        ):
            channel.unary_unary("/no/method")(b"", timeout=60)
    finally:
        server.stop(0).wait()
    return error.value.code() == grpc.StatusCode.UNIMPLEMENTED


@pytest.mark.parametrize(
    ("ca_key", "leaf_key", "options"),
    [
        *[("P-256", key, "") for key in KEYS],
        *[(key, "P-256", "") for key in KEYS if key != "P-256"],
        ("RSA", "P-256", "-sha3-256"),
        ("RSA", "P-256", "-sha512 -sigopt rsa_padding_mode:pss"),
    ],
)
def test_certificate_is_accepted_only_if_grpc_connects(tmp_path, issue, ca_key, leaf_key, options):
    ca = issue("ca", "", CA, ca_key)
    leaf = issue("node", "ca", LEAF, leaf_key, options=options)
    if grpc_connects(ca.encode(), leaf.encode(), (tmp_path / "node.key").read_bytes()):
        load(tmp_path)
        assert not problem(Credentials(ca, leaf))
    else:
        with pytest.raises(CertificateError):
            load(tmp_path)
        assert "is unusable: gRPC cannot" in problem(Credentials(ca, leaf))


def test_renewal_to_an_unusable_key_keeps_the_old_certificate(tmp_path, issue, monkeypatch):
    monkeypatch.setattr(node_certificates, "_CHECK_INTERVAL_S", 0)
    issue("ca", "", CA)
    old = issue("node", "ca", LEAF)
    node = load(tmp_path)
    issue("node", "ca", LEAF, "Ed25519")
    assert "(Ed25519); use RSA, P-256 or P-384" in node.info().fault
    assert node.pem()[1] == old.encode()


def test_files_that_were_saved_on_windows_work_or_are_named(tmp_path, issue):
    issue("ca", "", CA)
    issue("node", "ca", LEAF)
    for path in tmp_path.iterdir():
        path.write_bytes(BOM_UTF8 + path.read_bytes().replace(b"\n", b"\r\n"))
    assert grpc_connects(*load(tmp_path).pem())
    (tmp_path / "ca.crt").write_text((tmp_path / "ca.crt").read_text("utf-8-sig"), "utf-16")
    with pytest.raises(CertificateError, match=r"ca\.crt is not PEM text.*UTF-16"):
        load(tmp_path)


def test_expiry_is_the_first_in_the_chain_and_not_in_the_file(tmp_path, issue, caplog):
    ca = issue("ca", "", CA, days=3650)
    unneeded = issue("retired", "ca", CA, days=1)
    intermediate = issue("issuing", "ca", CA, days=30)
    chain = issue("node", "issuing", LEAF) + intermediate + unneeded
    (tmp_path / "node.crt").write_text(chain)
    days = (load(tmp_path).info().expires_at_s - datetime.now(UTC).timestamp()) / 86_400
    assert round(days) == 30
    warn_if_expiring(Credentials(ca, chain))
    assert not caplog.messages
