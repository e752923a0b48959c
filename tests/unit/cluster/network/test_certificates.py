"""A node proves who it is with files that fit, and goes on with the last ones that did."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from statehouse_cluster.network import certificates
from statehouse_cluster.network.certificates import CertificateError, NodeCertificates

from tests.helpers.certificates import Authority

if TYPE_CHECKING:
    from collections.abc import Callable


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


def other_authority(authority: Authority) -> Path:
    folder = authority.store("n1", authority.make("node/n1"))
    (folder / "ca.crt").write_bytes(Authority(authority.folder).pair.certificate)
    return folder


def other_key(authority: Authority) -> Path:
    folder = authority.store("n1", authority.make("node/n1"))
    (folder / "node.key").write_bytes(authority.make("node/n1").key)
    return folder


def readable_key(authority: Authority) -> Path:
    folder = authority.store("n1", authority.make("node/n1"))
    (folder / "node.key").chmod(0o644)
    return folder


REFUSALS = {
    "nothing there": (lambda made: made.folder / "n9", "No such file.*statehousectl secure"),
    "another node's": (lambda made: made.store("n1", made.make("node/n2")), "this node is n1"),
    "a user's": (lambda made: made.store("n1", made.make("user/n1")), "this node is n1"),
    "expired": (
        lambda made: made.store("n1", made.make("node/n1", age_days=9, days=2)),
        "has expired; if the clock is right here, and where it was made, make a new one",
    ),
    "not yet valid": (
        lambda made: made.store("n1", made.make("node/n1", age_days=-9)),
        "not yet valid; if the clock is right here, and where it was made, make a new one",
    ),
    "other hosts": (
        lambda made: made.store("n1", made.make("node/n1", hosts=["10.0.0.9"])),
        "does not name 127.0.0.1, where clients find this node",
    ),
    "another authority": (other_authority, "unable to get local issuer"),
    "another key": (other_key, "KEY_VALUES_MISMATCH"),
    "a key that others can read": (readable_key, "chmod 600 .*node.key"),
}


@pytest.mark.parametrize("case", REFUSALS)
def test_files_that_do_not_fit_are_refused_with_what_to_do(authority: Authority, case: str) -> None:
    make, reason = REFUSALS[case]
    with pytest.raises(CertificateError, match=reason):
        NodeCertificates(make(authority), "n1", ["127.0.0.1"], print, print)


def test_files_of_another_user_are_not_taken_for_bad_ones(
    authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = authority.store("n1", authority.make("node/n1"))

    def refuse(path: Path) -> bytes:
        raise PermissionError(errno.EACCES, "Permission denied", str(path))

    monkeypatch.setattr(Path, "read_bytes", refuse)
    with pytest.raises(CertificateError, match=r"may not read .*ca\.crt: give .* by chown -R"):
        NodeCertificates(folder, "n1", [], print, print)


@pytest.fixture
def pass_a_second(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """The files are looked at once a second."""

    def forward() -> None:
        loaded.append(1.5)

    loaded: list[float] = []
    real = certificates.time.monotonic
    monkeypatch.setattr(certificates.time, "monotonic", lambda: real() + sum(loaded))
    return forward


def test_new_files_count_without_a_restart(
    authority: Authority, pass_a_second: Callable[[], None]
) -> None:
    lines: list[str] = []
    folder = authority.store("n1", authority.make("node/n1"))
    node = NodeCertificates(folder, "n1", [], lines.append, lines.append)
    before, context = node.pem(), node.context(accepts=True)
    pass_a_second()
    assert node.pem() is before
    renewed = authority.make("node/n1")
    authority.store("n1", renewed)
    pass_a_second()
    assert node.pem()[1] == renewed.certificate
    assert node.context(accepts=True) is not context
    assert lines == [f"loaded the new certificates in {folder}"]


def test_a_failed_reload_is_retried(
    authority: Authority, pass_a_second: Callable[[], None]
) -> None:
    lines: list[str] = []
    folder = authority.store("n1", authority.make("node/n1"))
    node = NodeCertificates(folder, "n1", [], lines.append, lines.append)
    before = node.pem()
    readable_key(authority)
    pass_a_second()
    assert node.pem() is before
    assert "chmod 600" in lines[0]
    (folder / "node.key").chmod(0o600)
    pass_a_second()
    assert node.pem()[1] == (folder / "node.crt").read_bytes() != before[1]


@pytest.mark.parametrize("text", [b"", b"half a certificate"])
def test_broken_files_leave_the_old_ones_in_use(
    authority: Authority,
    pass_a_second: Callable[[], None],
    text: bytes,
) -> None:
    lines: list[str] = []
    folder = authority.store("n1", authority.make("node/n1"))
    node = NodeCertificates(folder, "n1", [], lines.append, lines.append)
    before = node.pem()
    whole = (folder / "node.crt").read_bytes()
    (folder / "node.crt").write_bytes(text)
    pass_a_second()
    assert node.pem() is before
    assert "count until a restart" in lines[0]
    os.replace(folder / "node.crt", folder / "away")
    for _ in range(3):
        pass_a_second()
        assert node.pem() is before
    assert len(lines) == 2
    (folder / "node.crt").write_bytes(whole)
    pass_a_second()
    assert node.pem() == before


def test_a_key_that_root_lends_to_the_group_is_as_good_as_a_secret_of_kubernetes(
    authority: Authority,
) -> None:
    folder = authority.store("n1", authority.make("node/n1"))
    (folder / "node.key").chmod(0o640)
    if os.getuid() == 0:
        NodeCertificates(folder, "n1", [], print, print)
    else:
        with pytest.raises(CertificateError, match="chmod 600"):
            NodeCertificates(folder, "n1", [], print, print)


def test_the_end_of_a_certificate_is_announced_three_times(
    authority: Authority, pass_a_second: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    warnings: list[str] = []
    folder = authority.store("n1", authority.make("node/n1", days=40))
    node = NodeCertificates(folder, "n1", [], print, warnings.append)
    now_ns = certificates.time.time_ns()
    for days in range(42):
        monkeypatch.setattr(
            certificates.time, "time_ns", lambda days=days: now_ns + days * 86_400 * 10**9
        )
        pass_a_second()
        node.facts()
    assert [line.partition("node.crt ")[2].partition(";")[0] for line in warnings] == [
        "ends in 30 days",
        "ends in 7 days",
        "ends in 1 day",
        "has ended",
    ]
