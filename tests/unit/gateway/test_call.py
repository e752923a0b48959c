"""A mistake in the declaration of a call shows when its module is imported."""

import msgspec
import pytest
from statehouse.gateway.call import Call, Caller


def test_a_request_must_be_a_body():
    class CountRequest(msgspec.Struct):
        agent_id: str

    async def count(caller: Caller, request: CountRequest) -> int:
        raise NotImplementedError

    with pytest.raises(TypeError, match=r"'state/count' is .*CountRequest.*subclass of .*Body"):
        Call("state/count", count)
