"""Searches and listings skip a prefix, without a scan, only if no grant overlaps it."""

from itertools import product

from statehouse_server.core.access import READ, WRITE, Grant
from statehouse_server.rpc.auth.permissions import Permissions

NAMES = ["".join(letters) for length in (1, 2, 3) for letters in product("ab", repeat=length)]


def test_a_prefix_is_readable_if_and_only_if_some_agent_with_it_is():
    grants = [Grant((READ,)), Grant((READ,), "ns"), Grant((READ,), "other"), Grant((WRITE,), "ns")]
    grants += [Grant((READ,), "ns", name, exact) for name in NAMES for exact in (False, True)]
    for grant, prefix in product(grants, ["", *NAMES]):
        user = Permissions("ada", (grant,))
        expected = any(user.may_read("ns", name) for name in NAMES if name.startswith(prefix))
        assert user.may_read_any_of("ns", prefix) == expected, (grant, prefix)
