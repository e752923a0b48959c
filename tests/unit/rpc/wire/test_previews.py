"""A value that is gone is never taken for a short one."""

from __future__ import annotations

import pytest
from statehouse_proto.v2 import state_pb2
from statehouse_server.core.codec import ERASED, TRIMMED_VALUE
from statehouse_server.core.model import Event, EventBody, EventOperationRow, Kind, Metadata
from statehouse_server.rpc.wire.events import event_field, replay_response
from statehouse_server.rpc.wire.previews import cut_event


@pytest.mark.parametrize(("value", "field"), [(ERASED, "erased"), (TRIMMED_VALUE, "trimmed")])
def test_what_is_gone_is_told_whatever_length_was_asked_for(value, field):
    row = EventOperationRow("ns", "a", "k", 1, Kind.JSON.value, b"")
    body = EventBody(1, 1, "t", b"", 1, Metadata(), (), (row,))
    event = cut_event(Event(body, (row,), (value,), bytes(32)), 2)
    response = state_pb2.ReplayResponse.FromString(replay_response([event_field(event)], 1))
    (operation,) = response.events[0].operations
    assert getattr(operation, field)
    assert not operation.HasField("value")
