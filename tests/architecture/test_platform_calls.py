"""Calls that differ between operating systems are made only in `statehouse_platform`."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("sdk/statehouse", "statehouse/statehouse_server", "cluster/statehouse_cluster")
NOT_PORTABLE = re.compile(
    r"""\b(sys\.platform|os\.name|os\.f(data)?sync|import\ fcntl|select\.epoll|os\.eventfd
    |socket\.(TCP_INFO|TCP_KEEPIDLE|TCP_USER_TIMEOUT|SO_PEERCRED))\b|["']/proc|%-[dmHIMS]""",
    re.VERBOSE,
)


def test_no_other_package_makes_platform_calls():
    files = [file for package in PACKAGES for file in (ROOT / package).rglob("*.py")]
    assert files
    assert [
        f"{file.relative_to(ROOT)}: {match[0]}"
        for file in files
        for match in NOT_PORTABLE.finditer(file.read_text("utf-8"))
    ] == []
