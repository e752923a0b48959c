"""Scrapes pods once, as a PodMonitor tells Prometheus to. The lab has no Prometheus Operator."""

import socket
import ssl
from base64 import b64decode
from contextlib import closing
from http.client import HTTPConnection

from tests.deploy.lab.kubernetes import get


def scrape(pod_monitor: str) -> list[str]:
    """Return the metrics of each pod that the PodMonitor selects."""
    spec = get("podmonitor", pod_monitor)["spec"]
    (endpoint,) = spec["podMetricsEndpoints"]
    labels = ",".join(f"{name}={value}" for name, value in spec["selector"]["matchLabels"].items())
    return [_scrape_pod(pod, endpoint) for pod in get("pods", f"--selector={labels}")["items"]]


def _scrape_pod(pod: dict, endpoint: dict) -> str:
    (container,) = pod["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    address = pod["status"]["podIP"], ports[endpoint["port"]]
    headers = {}
    if "authorization" in endpoint:
        headers["Authorization"] = f"Bearer {_secret(endpoint['authorization']['credentials'])}"
    context = None
    if endpoint.get("scheme") == "https":
        context = ssl.create_default_context(cadata=_secret(endpoint["tlsConfig"]["ca"]["secret"]))
    with closing(HTTPConnection(*address)) as connection:
        connection.sock = socket.create_connection(address, timeout=60)
        if context:
            name = endpoint["tlsConfig"]["serverName"]
            connection.sock = context.wrap_socket(connection.sock, server_hostname=name)
        connection.request("GET", "/metrics", headers=headers)
        response = connection.getresponse()
        assert response.status == 200, response.status
        return response.read().decode()


def _secret(reference: dict) -> str:
    return b64decode(get("secret", reference["name"])["data"][reference["key"]]).decode().strip()
