import asyncio
from contextlib import asynccontextmanager
from http import HTTPStatus

import pytest
from statehouse._shared import x509
from statehouse_server.node.monitoring import http
from statehouse_server.node.monitoring.http import HttpServer, Page

from tests.helpers.certificates import CertificateAuthority
from tests.helpers.waiting import TIMEOUT_S


def broken():
    raise KeyError("secret")


PAGES = {
    "/livez": lambda: Page(HTTPStatus.OK, "alive\n"),
    "/long": lambda: Page(HTTPStatus.OK, "x" * 20_000_000),
    "/broken": broken,
}


@asynccontextmanager
async def serving(*security):
    server = HttpServer(*security)
    port = await server.bind("127.0.0.1", 0)
    await server.start(PAGES, public_paths=["/livez"])
    try:
        async with asyncio.timeout(TIMEOUT_S):
            yield server, port
    finally:
        server.stop()


async def exchange(port, request, context=None):
    """Send these bytes, and return everything received until the connection closes."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    try:
        writer.write(request)
        return await reader.read()
    except ConnectionResetError:
        return b""
    finally:
        writer.close()


def response_to(request):
    async def scenario():
        async with serving() as (_, port):
            return await exchange(port, request)

    return asyncio.run(scenario())


def test_response_has_a_content_length_and_closes_the_connection():
    head, _, body = response_to(b"GET /livez?verbose HTTP/1.1\r\nHost: n1\r\n\r\n").partition(
        b"\r\n\r\n"
    )
    assert head.startswith(b"HTTP/1.1 200 OK\r\n")
    assert b"\r\nContent-Length: 6\r\n" in head
    assert b"\r\nConnection: close" in head
    assert body == b"alive\n"


def test_a_head_request_gets_no_body():
    head, _, body = response_to(b"HEAD /livez HTTP/1.1\r\n\r\n").partition(b"\r\n\r\n")
    assert b"\r\nContent-Length: 6\r\n" in head
    assert body == b""


@pytest.mark.parametrize(
    ("request_line", "status"),
    [
        (b"GET / HTTP/1.1", b"404"),
        (b"GET /livez/../../etc/passwd HTTP/1.1", b"404"),
        (b"GET /\xff\x00 HTTP/1.1", b"404"),
        (b"POST /livez HTTP/1.1", b"405"),
        (b"GET /livez HTTP/2.0", b"400"),
        (b"PRI * HTTP/2.0", b"400"),
        (b"\x16\x03\x01\x02\x00\x01", b"400"),
        (b"", b"400"),
    ],
)
def test_invalid_requests_are_rejected(request_line, status):
    assert response_to(request_line + b"\r\n\r\n").split()[1] == status


def test_handler_error_does_not_leak_its_cause(caplog):
    response = response_to(b"GET /broken HTTP/1.1\r\n\r\n")
    assert response.startswith(b"HTTP/1.1 500 ")
    assert b"secret" not in response
    assert "HTTP handler failed" in caplog.text


def test_oversized_request_is_cut_off():
    async def scenario():
        async with serving() as (server, port):
            assert await exchange(port, b"GET /livez HTTP/1.1\r\n" + b"X: y\r\n" * 500_000) == b""
            assert not server._writers
            assert await exchange(port, b"GET /livez HTTP/1.1\r\n\r\n")

    asyncio.run(scenario())


@pytest.mark.parametrize("request_text", [b"", b"GET /livez HT", b"GET /long HTTP/1.1\r\n\r\n"])
def test_a_client_that_stalls_is_disconnected(monkeypatch, request_text):
    monkeypatch.setattr(http, "REQUEST_TIME_S_MAX", 0.05)

    async def scenario():
        async with serving() as (server, port):
            _, writer = await asyncio.open_connection("127.0.0.1", port, limit=1)
            writer.write(request_text)
            while not server._writers:
                await asyncio.sleep(0)
            while server._writers:
                await asyncio.sleep(0.01)
            writer.close()

    asyncio.run(scenario())


def test_probe_succeeds_at_the_connection_limit():
    async def scenario():
        async with serving() as (server, port):
            stalled = [
                await asyncio.open_connection("127.0.0.1", port)
                for _ in range(3 * http.CONNECTIONS_MAX)
            ]
            response = await exchange(port, b"GET /livez HTTP/1.1\r\n\r\n")
            assert response.endswith(b"alive\n")
            assert len(server._writers) <= http.CONNECTIONS_MAX
            for _, writer in stalled:
                writer.close()

    asyncio.run(scenario())


def test_remote_clients_use_tls_and_must_authenticate_for_metrics(tmp_path, monkeypatch):
    monkeypatch.setattr("statehouse_cluster.network.certificates._CHECK_INTERVAL_S", 0.0)
    ca = CertificateAuthority(tmp_path)
    node = ca.node("n1")
    ada = ca.make("user/ada")

    def authenticate(header, certificate):
        owner = x509.leaf_owner_and_not_before(certificate)[0] if certificate else ""
        return "Bearer t" in header or owner == "user/ada"

    def request(path, *headers):
        return "\r\n".join([f"GET {path} HTTP/1.1", *headers, "\r\n"]).encode()

    async def scenario():
        async with serving(node.web_context, authenticate) as (_, port):

            async def status(path, *headers, pair=None):
                context = ca.context(pair)
                return (await exchange(port, request(path, *headers), context))[9:12]

            assert await exchange(port, request("/livez")) == b""
            assert await status("/livez") == b"200"
            assert await status("/broken") == b"401"
            assert await status("/broken", "X: 1", "Authorization: Bearer x") == b"401"
            assert await status("/broken", "X: 1", "authorization:Bearer t") == b"500"
            assert await status("/broken", pair=ada) == b"500"
            before = node.web_context()
            ca.store("n1", ca.make("node/n1"))
            assert node.web_context() is not before
            assert await status("/livez") == b"200"

    asyncio.run(scenario())


def test_clients_that_never_complete_a_handshake_are_evicted(tmp_path):
    node = CertificateAuthority(tmp_path).node("n1")

    async def scenario():
        async with serving(node.web_context) as (_, port):
            stalled = [
                await asyncio.open_connection("127.0.0.1", port)
                for _ in range(http.CONNECTIONS_MAX + 1)
            ]
            assert await asyncio.wait_for(stalled[0][0].read(), http.REQUEST_TIME_S_MAX / 2) == b""
            for _, writer in stalled:
                writer.close()

    asyncio.run(scenario())
