"""An erased or trimmed value is never mistaken for a short one."""

import pytest
from statehouse_proto.v2 import state_pb2
from statehouse_server.core.codec import ERASED, TRIMMED_VALUE
from statehouse_server.core.model import Event, EventBody, EventOperationRow, Kind, Metadata
from statehouse_server.rpc.wire.events import event_field, replay_response
from statehouse_server.rpc.wire.previews import truncate_event


@pytest.mark.parametrize(("value", "field"), [(ERASED, "erased"), (TRIMMED_VALUE, "trimmed")])
def test_missing_value_is_reported_at_any_preview_length(value, field):
    row = EventOperationRow("ns", "a", "k", 1, Kind.JSON.value, b"")
    body = EventBody(1, 1, "t", b"", 1, Metadata(), (), (row,))
    event = truncate_event(Event(body, (row,), (value,), bytes(32), body.metadata), 2)
    response = state_pb2.ReplayResponse.FromString(replay_response([event_field(event)], 1))
    (operation,) = response.events[0].operations
    assert getattr(operation, field)
    assert not operation.HasField("value")
