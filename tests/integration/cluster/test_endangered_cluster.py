"""`cluster status` reports what endangers the next failure or restart, on nodes with TLS."""

import shutil
import signal
import ssl
from contextlib import closing
from urllib.parse import urlencode

import pytest
from click.testing import CliRunner
from statehouse.cli.main import cli

from tests.helpers import members
from tests.helpers.console import running_console
from tests.helpers.gateway import Gateway
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import TIMEOUT_S, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def secure(tmp_path):
    with SecureCluster(tmp_path, clients="both") as cluster:
        with cluster.client() as admin:
            admin.auth.set_user("admin", ["admin"])
        cluster.create_user("on-call", roles=["operator"])
        eventually(lambda: problems_of(cluster) == (0, []))
        yield cluster


def ctl(secure, *arguments, user="on-call"):
    url = ",".join(node.client_address for node in secure.nodes)
    options = ["--url", url, "--credentials", str(secure.directory / f"certs/{user}.toml")]
    return CliRunner().invoke(cli, [*options, "cluster", *arguments])


def problems_of(secure, user="on-call"):
    """Return the exit code of `cluster status`, and the runbook's section for each problem."""
    result = ctl(secure, "status", user=user)
    lines = result.stderr.splitlines()
    return result.exit_code, sorted(line.rpartition("#")[2].rstrip(")") for line in lines)


def wait_until_the_console_shows(secure, text):
    """Log in to a console, and keep a page open until its list of problems has the text."""
    certs, url = secure.directory / "certs", ",".join(node.client_address for node in secure.nodes)
    options = "--tls-cert", f"{certs}/n1/node.crt", "--tls-key", f"{certs}/n1/node.key"
    form = urlencode({"token": secure.credentials("on-call")["token"]}).encode()
    with running_console(url, *options, credentials=str(certs / "admin.toml")) as address:
        tls = ssl.create_default_context(cadata=secure.credentials()["ca"])
        console = Gateway(address.removesuffix("/"), tls=tls)
        login = console.request("/login", form, origin=console.url)
        cookie = login.headers["set-cookie"].split(";")[0]
        with closing(console.connect()) as events:
            events.request("GET", "/events", headers={"cookie": cookie})
            eventually(lambda: text in console.request("/cluster", cookie=cookie).body.decode())


def test_a_replacement_is_reported_until_it_is_finished(secure):
    node = secure.nodes[2]
    with secure.client() as admin:
        members.transfer_leadership(admin, "n1")
        assert ctl(secure, "remove", "n3").exit_code == 0
        eventually(lambda: problems_of(secure) == (0, ["statehousetwovoters"]))
        node.signal(signal.SIGKILL)
        assert node.wait_for_exit(TIMEOUT_S)
        node.data.rename(secure.directory / "old")
        secure.start(node)
        # The new node knows the admin by a certificate, but cannot check the other user's token.
        for user in ("admin", "on-call"):
            expected = 0, ["node-problems", "statehousetwovoters"]
            eventually(lambda user=user, expected=expected: problems_of(secure, user) == expected)
        wait_until_the_console_shows(secure, f"{node.client_address} is not a member")
        members.add(admin, node.peer_address)
    eventually(lambda: problems_of(secure) == (0, []))


def test_a_wrong_certificate_is_reported_and_a_renewal_is_not(secure):
    certs = secure.directory / "certs"
    shutil.copytree(certs / "n1", certs / "n2", dirs_exist_ok=True)
    eventually(lambda: problems_of(secure) == (1, ["statehousecertificaterefused"]))
    refusal = ctl(secure, "can-stop", "n2")
    assert (refusal.exit_code, "but this node is n2" in refusal.stderr) == (1, True)
    for node in secure.nodes:
        secure.ca.issue_node(node.name, ["127.0.0.1"])
    eventually(lambda: problems_of(secure) == (0, []))
    assert ctl(secure, "can-stop", "n2").exit_code == 0
