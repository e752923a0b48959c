"""Finding client connections among the file descriptors."""

import os
import resource
import select
import socket
from contextlib import ExitStack, closing

import pytest
from statehouse_server.rpc.backpressure import sockets


@pytest.mark.parametrize(
    ("address", "name"),
    [
        (("10.0.0.1", 80), "ipv4:10.0.0.1:80"),
        (("::ffff:10.0.0.1", 80, 0, 0), "ipv4:10.0.0.1:80"),
        (("::1", 80, 0, 0), "ipv6:%5B::1%5D:80"),
        (("fe80::1", 80, 0, 4), "ipv6:%5Bfe80::1%254%5D:80"),
    ],
)
def test_client_names_match_grpc_peer_names(address, name):
    assert sockets.name_of(*address) == name


def test_clients_holding_the_last_file_descriptors_are_disconnected(tmp_path):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=300))
        port = server.getsockname()[1]
        assert sockets.disconnect_surplus(port) == 0
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        resource.setrlimit(resource.RLIMIT_NOFILE, (server.fileno() + 200, hard))
        accepted = []
        try:
            while True:
                stack.enter_context(socket.create_connection(("127.0.0.1", port)))
                accepted.append(stack.enter_context(server.accept()[0]))
        except OSError:
            pass
        count = sockets.disconnect_surplus(port)
        assert 0 < count < len(accepted)
        # The server closes the disconnected sockets, which frees their descriptors.
        closed, _, _ = select.select(accepted, [], [], 0)
        assert len(closed) == count
        for connection in closed:
            connection.close()
        with closing(socket.create_connection(("127.0.0.1", port))):
            assert os.listdir(tmp_path) == []
        assert sockets.disconnect_surplus(port) == 0


@pytest.mark.parametrize(
    ("name", "host"),
    [
        ("ipv4:10.0.0.1:80", "10.0.0.1"),
        ("fast:ipv4:10.0.0.1:80", "10.0.0.1"),
        ("ipv6:%5B::1%5D:80", "::1"),
        ("local:3", "local"),
    ],
)
def test_host_of_a_client(name, host):
    assert sockets.host_of(name) == host


def test_crowding_is_reported_near_either_limit():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        port = server.getsockname()[1]
        for _ in range(18):
            stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            stack.enter_context(server.accept()[0])
        assert sockets.crowding(port, 21) is None
        assert sockets.crowding(port, 20) == (18, 20, "127.0.0.1", 18)
        # With many descriptors, the reserve for the database is reached before gRPC's limit.
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir("/dev/fd")) + 64, hard))
        assert sockets.crowding(port, 1000).connections == 18
