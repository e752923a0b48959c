"""The APIs of the last release, and the peer protocol of every release, still work."""

from pathlib import Path
from typing import TypedDict, Unpack

import click
import pytest
from statehouse_cluster.network.wire import FrameReader

import statehouse
from tests.compat import frozen, interfaces, operations, peer_messages, signatures

INCOMPATIBLE_CHANGES = Path(__file__).with_name("incompatible_changes.txt")


def accepted_changes(release):
    """Return the changes of that release's interfaces that were made on purpose."""
    lines = INCOMPATIBLE_CHANGES.read_text("utf-8").splitlines()
    return {line.removeprefix(f"{release} ") for line in lines if line.startswith(f"{release} ")}


def test_interfaces_change_only_by_addition():
    # A release in development may have frozen data before its interfaces are final.
    *_, release = (
        name for name in frozen.RELEASES if (frozen.DIRECTORY / name / "interfaces.txt").exists()
    )
    lines = (frozen.DIRECTORY / release / "interfaces.txt").read_text("utf-8").splitlines()
    changes = interfaces.breaking_changes(lines, interfaces.describe())
    accepted = accepted_changes(release)
    # The line for a class that is gone also stands for its members.
    members = tuple(f"{change}." for change in accepted)
    assert {change for change in changes if not change.startswith(members)} == accepted


def test_a_new_name_or_command_is_listed(monkeypatch):
    before = {*signatures.describe(), *operations.describe()}
    monkeypatch.setattr(statehouse, "__all__", [*statehouse.__all__, "novelty"])
    monkeypatch.setattr(statehouse, "novelty", lambda: None, raising=False)
    commands = operations.PROGRAMS["statehousectl"].get_command(None, "cursor").commands
    monkeypatch.setitem(commands, "novelty", click.Command("novelty"))
    added = {*signatures.describe(), *operations.describe()} - before
    assert {"python statehouse.novelty", "command statehousectl cursor novelty: command"} <= added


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


def is_compatible(describe, old, new):
    return not interfaces.breaking_changes(list(describe("it", old)), list(describe("it", new)))


def test_a_signature_may_only_accept_more():
    def may_become(new):
        return is_compatible(signatures.describe_object, lambda a, b=1, *, c=None: 0, new)

    async def awaited(a, b=1, *, c=None): ...

    assert may_become(lambda a, b=1, d=2, *, e=3, c=None: 0)
    assert may_become(lambda a=0, b=1, c=None: 0)
    assert not may_become(lambda a, b=1: 0)
    assert not may_become(lambda z, b=1, *, c=None: 0)
    assert not may_become(lambda a, b=2, *, c=None: 0)
    assert not may_become(lambda a, d=2, b=1, *, c=None: 0)
    assert not may_become(lambda a, *, b=1, c=None: 0)
    assert not may_become(lambda a, /, b=1, *, c=None: 0)
    assert not may_become(lambda a, b=1, *, c=None, d: 0)
    assert not may_become(awaited)


def test_a_result_may_gain_members_but_not_lose_them():
    class Options(TypedDict, total=False):
        at: int

    class Old:
        def __init__(self):
            self.key = ""

        def read(self): ...

    class New:
        key = property()

        def __init__(self, size):
            self.size = size

        def read(self, **options: Unpack[Options]): ...

    old, new = (list(signatures.describe_object("it", cls)) for cls in (Old, New))
    assert interfaces.breaking_changes(old, new) == []
    assert interfaces.breaking_changes(new, old) == [
        "removed or changed: it.read takes at",
        "removed or changed: it.size: attribute",
    ]


def test_a_command_may_only_accept_more():
    key, mode = click.Argument(["key"]), click.Option(["--mode"], type=click.Choice("ab"))

    def may_become(*parameters, name="get"):
        old = click.Group(commands=[click.Command("get", params=[key, mode])])
        new = click.Group(commands=[click.Command(name, params=list(parameters), hidden=True)])
        return is_compatible(operations.describe_command, old, new)

    assert may_become(click.Option(["--new"]), click.Argument(["name"], required=False), mode)
    assert may_become(key, click.Option(["-m", "--mode"], type=click.Choice("abc")))
    assert not may_become(key)
    assert not may_become(key, mode, name="read")
    assert not may_become(key, click.Option(["--mode"], type=click.Choice("a")))
    assert not may_become(key, mode, click.Option(["--new"], required=True))
    assert not may_become(key, mode, click.Argument(["more"]))
