"""Process-wide setup and the clock."""

import socket
import ssl
import subprocess
import sys
import time

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from statehouse_server.process import Clock

from tests.helpers.certificates import CertificateAuthority

SERVER_SCRIPT = """
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc

from statehouse_server import process

process.prepare()
pem = [open(name, "rb").read() for name in ("node.key", "node.crt")]
server = grpc.server(ThreadPoolExecutor(1))
print(server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pem])), flush=True)
server.start()
sys.stdin.read()
"""
"""Configured like a node, but accepts any certificate."""


@pytest.mark.parametrize("kind", ["rsa", "ec"])
def test_tls_1_2_is_rejected_with_every_key_type(tmp_path, kind):
    keys = {"rsa": lambda: rsa.generate_private_key(65537, 2048)}
    key = keys.get(kind, lambda: ec.generate_private_key(ec.SECP256R1()))()
    ca = CertificateAuthority(tmp_path)
    directory = ca.store("n1", ca.make("node/n1", key=key))
    with subprocess.Popen(
        [sys.executable, "-c", SERVER_SCRIPT],
        cwd=directory,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as server:
        port = int(server.stdout.readline())

        def version(**changes):
            context = ca.context(None, **changes)
            context.set_alpn_protocols(["h2"])
            with (
                socket.create_connection(("127.0.0.1", port), 10) as connection,
                context.wrap_socket(connection) as tls_socket,
            ):
                return tls_socket.version()

        assert version() == "TLSv1.3"
        with pytest.raises(OSError, match=r"EOF|ALERT"):
            version(maximum_version=ssl.TLSVersion.TLSv1_2)


def test_clock_follows_a_large_correction_and_holds_through_a_small_step_back(monkeypatch):
    clock = Clock()

    def read_clock_at(seconds):
        monkeypatch.setattr(time, "time_ns", lambda: seconds * 10**9)
        return clock() // 10**6

    month_s = 30 * 86_400
    assert [
        read_clock_at(1000),
        read_clock_at(990),
        read_clock_at(1001),
        read_clock_at(month_s),
        read_clock_at(1002),
    ] == [1000, 1000, 1001, month_s, 1002]
