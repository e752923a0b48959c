"""Scrapes every pod once, as the PodMonitor tells Prometheus to. See sandbox.py."""

import socket
import ssl
import urllib.request

from tests.unit.deploy.stand_ins.kubectl import DEPLOYMENT_HOSTS, endpoint, load, members


def secret(reference) -> str:
    return load("secret", reference["name"])[reference["key"]].strip()


def main() -> None:
    (nodes,) = load("podmonitor", "statehouse")["podMetricsEndpoints"]
    assert nodes["scheme"] == "https"
    tls = nodes["tlsConfig"]
    context = ssl.create_default_context(cadata=secret(tls["ca"]["secret"]))
    token = secret(nodes["authorization"]["credentials"])
    for name in members():
        connection = socket.create_connection(endpoint(name, nodes["port"]), 30)
        with context.wrap_socket(connection, server_hostname=tls["serverName"]) as stream:
            stream.sendall(
                f"GET /metrics HTTP/1.1\r\nAuthorization: Bearer {token}\r\n\r\n".encode()
            )
            status = stream.makefile().readline()
        assert " 200 " in status, status
    web = load("podmonitor", "statehouse-web")
    selected = [
        name
        for name in DEPLOYMENT_HOSTS
        if web["selector"]["matchLabels"].items()
        <= load("deployment", name)["template"]["metadata"]["labels"].items()
    ]
    assert len(selected) == 2
    for name in selected:
        host, port = endpoint(name, web["podMetricsEndpoints"][0]["port"])
        with urllib.request.urlopen(f"http://{host}:{port}/metrics", timeout=30) as response:
            assert b"statehouse_http_info{" in response.read()


if __name__ == "__main__":
    main()
