"""Scrapes every pod once, as the PodMonitor tells Prometheus to. See sandbox.py."""

import socket
import ssl

from tests.chaos.network import address
from tests.unit.deploy.stand_ins.kubectl import container_port, load, members


def secret(reference) -> str:
    return load("secret", reference["name"])[reference["key"]].strip()


def main() -> None:
    (endpoint,) = load("podmonitor", "statehouse")["podMetricsEndpoints"]
    assert endpoint["scheme"] == "https"
    tls = endpoint["tlsConfig"]
    context = ssl.create_default_context(cadata=secret(tls["ca"]["secret"]))
    token = secret(endpoint["authorization"]["credentials"])
    for host in members().values():
        connection = socket.create_connection((address(host), container_port(endpoint["port"])), 30)
        with context.wrap_socket(connection, server_hostname=tls["serverName"]) as stream:
            stream.sendall(
                f"GET /metrics HTTP/1.1\r\nAuthorization: Bearer {token}\r\n\r\n".encode()
            )
            status = stream.makefile().readline()
        assert " 200 " in status, status


if __name__ == "__main__":
    main()
