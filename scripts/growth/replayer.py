"""A client process that replays a node's whole history in a loop until its input closes.

    python -m scripts.growth.replayer ADDRESS

Prints a line when the first events arrive, and the events per second on exit.
"""

import sys
import threading
import time

import grpc
from statehouse_proto.services import STATE_SERVICE, methods
from statehouse_proto.v2 import state_pb2

from scripts.growth.workload import NAMESPACE

_REPLAY = methods(STATE_SERVICE)["Replay"].path


def main(address: str) -> None:
    stopped = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), stopped.set()), daemon=True).start()
    events, started_s = 0, time.monotonic()
    with grpc.insecure_channel(address) as channel:
        start = channel.unary_stream(_REPLAY)
        request = state_pb2.ReplayRequest(namespace=NAMESPACE).SerializeToString()
        while not stopped.is_set():
            stream = start(request)
            for payload in stream:
                if not events:
                    print("replaying", flush=True)
                events += len(state_pb2.ReplayResponse.FromString(payload).events)
                if stopped.is_set():
                    stream.cancel()
                    break
    print(events / (time.monotonic() - started_s))


if __name__ == "__main__":
    main(sys.argv[1])
