"""The APIs and the peer protocol of every release still work."""

from pathlib import Path

import pytest
from statehouse_cluster.network.wire import FrameReader

from tests.compat import frozen, interfaces, peer_messages

INCOMPATIBLE_CHANGES = Path(__file__).with_name("incompatible_changes.txt")


def accepted_changes(release):
    """Return the changes of that release's interfaces that were made on purpose."""
    lines = INCOMPATIBLE_CHANGES.read_text("utf-8").splitlines()
    return {line.removeprefix(f"{release} ") for line in lines if line.startswith(f"{release} ")}


@pytest.mark.parametrize("release", frozen.RELEASES)
def test_interfaces_change_only_by_addition(release):
    lines = (frozen.DIRECTORY / release / "interfaces.txt").read_text("utf-8").splitlines()
    assert set(interfaces.breaking_changes(lines, interfaces.describe())) == accepted_changes(
        release
    )


@pytest.mark.parametrize("release", frozen.RELEASES)
def test_peers_of_that_release_are_understood(release, tmp_path):
    samples = peer_messages.samples()
    for name, text in frozen.Frozen(release, tmp_path).facts["peer messages"].items():
        message, encode, decode = samples[name]
        (payload,) = FrameReader().feed(bytes.fromhex(text))
        assert decode(payload) == message
        # A Raft message has one encoding. The others may gain fields, which older nodes ignore.
        if isinstance(message, dict):
            assert encode(message).hex() == text


def test_breaking_changes_are_found():
    old = ["http Get: object", "http Get requires key", "http Get.key: string"]
    compatible = [old[0], old[2], "http Put: object", "http Put requires key"]
    assert interfaces.breaking_changes(old, compatible) == []
    assert interfaces.breaking_changes(old, [*old[:2], "http Get requires at"]) == [
        "removed or changed: http Get.key: string",
        "new: http Get requires at",
    ]
