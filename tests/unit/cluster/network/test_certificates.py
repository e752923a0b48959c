"""Tests of loading, validating and reloading a node's certificate files."""

import errno
import os
from collections.abc import Callable
from pathlib import Path

import pytest
from statehouse_cluster.network import certificates
from statehouse_cluster.network.certificates import CertificateError, NodeCertificates

from tests.helpers.certificates import CertificateAuthority


def other_ca(ca: CertificateAuthority) -> Path:
    directory = ca.store("n1", ca.make("node/n1"))
    (directory / "ca.crt").write_bytes(CertificateAuthority(ca.directory).pair.certificate)
    return directory


def other_key(ca: CertificateAuthority) -> Path:
    directory = ca.store("n1", ca.make("node/n1"))
    (directory / "node.key").write_bytes(ca.make("node/n1").key)
    return directory


def readable_key(ca: CertificateAuthority) -> Path:
    directory = ca.store("n1", ca.make("node/n1"))
    (directory / "node.key").chmod(0o644)
    return directory


INVALID_FILES = {
    "missing": (lambda ca: ca.directory / "n9", "No such file.*statehousectl cert"),
    "another node's": (lambda ca: ca.store("n1", ca.make("node/n2")), "this node is n1"),
    "a user's": (lambda ca: ca.store("n1", ca.make("user/n1")), "this node is n1"),
    "expired": (
        lambda ca: ca.store("n1", ca.make("node/n1", age_days=9, days=2)),
        "has expired; check the clocks here and where it was issued, then renew it",
    ),
    "not yet valid": (
        lambda ca: ca.store("n1", ca.make("node/n1", age_days=-9)),
        # Newer releases of OpenSSL add the words in parentheses.
        "not yet valid( or the system clock is incorrect)?; check the clocks here and where it was"
        " issued, then renew it",
    ),
    "other hosts": (
        lambda ca: ca.store("n1", ca.make("node/n1", hosts=["10.0.0.9"])),
        "does not include 127.0.0.1, the host that clients connect to",
    ),
    "another CA": (other_ca, "unable to get local issuer"),
    "another key": (other_key, "KEY_VALUES_MISMATCH"),
    "a key that others can read": (readable_key, "chmod 600 .*node.key"),
}


@pytest.mark.parametrize("case", INVALID_FILES)
def test_invalid_files_are_rejected_with_advice(ca: CertificateAuthority, case: str) -> None:
    make, reason = INVALID_FILES[case]
    with pytest.raises(CertificateError, match=reason):
        NodeCertificates(make(ca), "n1", ["127.0.0.1"], print, print)


def test_unreadable_files_report_permission_error(
    ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = ca.store("n1", ca.make("node/n1"))

    def deny(path: Path) -> bytes:
        raise PermissionError(errno.EACCES, "Permission denied", str(path))

    monkeypatch.setattr(Path, "read_bytes", deny)
    with pytest.raises(CertificateError, match=r"permission denied for .*ca\.crt: .* chown -R"):
        NodeCertificates(directory, "n1", [], print, print)


@pytest.fixture
def advance_clock(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Advance the clock past the interval between checks for changed files."""

    def forward() -> None:
        offsets.append(1.5)

    offsets: list[float] = []
    original = certificates.time.monotonic
    monkeypatch.setattr(certificates.time, "monotonic", lambda: original() + sum(offsets))
    return forward


def test_changed_files_are_reloaded(
    ca: CertificateAuthority, advance_clock: Callable[[], None]
) -> None:
    lines: list[str] = []
    directory = ca.store("n1", ca.make("node/n1"))
    node = NodeCertificates(directory, "n1", [], lines.append, lines.append)
    before, context = node.pem(), node.context(server_side=True)
    advance_clock()
    assert node.pem() is before
    renewed = ca.make("node/n1")
    ca.store("n1", renewed)
    advance_clock()
    assert node.pem()[1] == renewed.certificate
    assert node.context(server_side=True) is not context
    assert lines == [f"loaded the new certificates in {directory}"]


def test_failed_reload_is_retried(
    ca: CertificateAuthority, advance_clock: Callable[[], None]
) -> None:
    lines: list[str] = []
    directory = ca.store("n1", ca.make("node/n1"))
    node = NodeCertificates(directory, "n1", [], lines.append, lines.append)
    before = node.pem()
    readable_key(ca)
    advance_clock()
    assert node.pem() is before
    assert "chmod 600" in lines[0]
    (directory / "node.key").chmod(0o600)
    advance_clock()
    assert node.pem()[1] == (directory / "node.crt").read_bytes() != before[1]


@pytest.mark.parametrize("text", [b"", b"half a certificate"])
def test_invalid_files_keep_previous_certificates_in_use(
    ca: CertificateAuthority,
    advance_clock: Callable[[], None],
    text: bytes,
) -> None:
    lines: list[str] = []
    directory = ca.store("n1", ca.make("node/n1"))
    node = NodeCertificates(directory, "n1", [], lines.append, lines.append)
    before = node.pem()
    original = (directory / "node.crt").read_bytes()
    (directory / "node.crt").write_bytes(text)
    advance_clock()
    assert node.pem() is before
    assert "certificate reload failed; still using the previous certificates" in lines[0]
    os.replace(directory / "node.crt", directory / "away")
    for _ in range(3):
        advance_clock()
        assert node.pem() is before
    assert len(lines) == 2
    (directory / "node.crt").write_bytes(original)
    advance_clock()
    assert node.pem() == before


def test_group_readable_key_is_accepted_only_if_owned_by_root(
    ca: CertificateAuthority,
) -> None:
    directory = ca.store("n1", ca.make("node/n1"))
    (directory / "node.key").chmod(0o640)
    if os.getuid() == 0:
        NodeCertificates(directory, "n1", [], print, print)
    else:
        with pytest.raises(CertificateError, match="chmod 600"):
            NodeCertificates(directory, "n1", [], print, print)


def test_warns_30_7_and_1_days_before_expiry(
    ca: CertificateAuthority, advance_clock: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    warnings: list[str] = []
    directory = ca.store("n1", ca.make("node/n1", days=40))
    node = NodeCertificates(directory, "n1", [], print, warnings.append)
    now_ns = certificates.time.time_ns()
    for days in range(42):
        monkeypatch.setattr(
            certificates.time, "time_ns", lambda days=days: now_ns + days * 86_400 * 10**9
        )
        advance_clock()
        node.info()
    assert [line.partition("node.crt ")[2].partition(";")[0] for line in warnings] == [
        "expires in 30 days",
        "expires in 7 days",
        "expires in 1 day",
        "has expired",
    ]


def test_refused_files_are_reported_with_their_age_until_they_are_repaired(
    ca: CertificateAuthority, advance_clock: Callable[[], None]
) -> None:
    directory = ca.store("n1", ca.make("node/n1"))
    node = NodeCertificates(directory, "n1", [], print, print)
    (directory / "node.key").chmod(0o644)
    advance_clock()
    assert "chmod 600" in node.info().fault
    ca.store("n1", ca.make("node/n2"))
    (directory / "node.key").chmod(0o600)
    advance_clock()
    info = node.info()
    assert "but this node is n1" in info.fault
    assert info.fault_age_s >= 1.5
    ca.store("n1", ca.make("node/n1"))
    advance_clock()
    assert (node.info().fault, node.info().fault_age_s) == ("", 0)
