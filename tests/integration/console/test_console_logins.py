"""People log in to the console with their own tokens.

The first replica is started with the admin's credentials, which it must never use.
"""

import re
import signal
import ssl
from contextlib import closing, contextmanager
from urllib.parse import urlencode

import pytest
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._demo import RIGHT_TEXT, WRONG_TEXT, Bot, play
from statehouse.models import Grant

from tests.helpers.background import wait_for_background_work
from tests.helpers.console import fields_in, running_console, text_of, unwrapped
from tests.helpers.gateway import Gateway, running_gateway
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import TIMEOUT_S, eventually

EDIT = "/change?do=write&id=shared&key=k"


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    with SecureCluster(tmp_path_factory.mktemp("logins"), nodes=1, clients="both") as cluster:
        with cluster.client() as admin:
            admin.auth.set_user("admin", ["admin"])
            admin.put("shared", "k", 1)
            admin.put("salaries", "k", "a fortune")
        yield cluster


@pytest.fixture(scope="module")
def replicas(secure):
    certs, (node,) = secure.directory / "certs", secure.nodes
    tls = ssl.create_default_context(cadata=secure.credentials()["ca"])
    options = "--tls-cert", f"{certs}/n1/node.crt", "--tls-key", f"{certs}/n1/node.key"
    address, ca = node.client_address, str(certs / "ca.crt")
    with (
        running_console(address, *options, credentials=str(certs / "admin.toml")) as first,
        running_gateway(address, "--console", *options, STATEHOUSE_CA=ca) as second,
    ):
        yield [Gateway(url.removesuffix("/"), tls=tls) for url in (first, second.console_url)]


def post(console, path, cookie="", origin=None, **fields):
    form = urlencode(fields).encode()
    return console.request(path, form, cookie=cookie, origin=origin or console.url)


def log_in(console, token):
    return post(console, "/login", token=token).headers["set-cookie"].split(";")[0]


def test_only_a_valid_token_in_the_consoles_own_form_logs_in(secure, replicas):
    console, token = replicas[0], secure.create_user("ada", roles=["reader"])
    for path in ("/agents", "/cluster", "/events", "/nothing", f"/agents?token={token}"):
        for cookie in ("", "__Host-statehouse=wrong"):
            assert console.request(path, cookie=cookie).status == 401
    assert console.request("/static/nothing").status == 404
    for refused, status in (
        (post(console, "/login", token="wrong"), 401),
        (post(console, "/login"), 401),
        (post(console, "/login", token=token, origin="https://evil.example"), 403),
        (post(console, "/login", token=token, origin=console.url.replace("https", "http")), 403),
    ):
        assert (refused.status, "set-cookie" in refused.headers) == (status, False)
    for target, location in (
        ("/agent?id=a%2Fb", "/agent?id=a%2Fb"),
        ("//evil.example", "/evil.example"),
        ("/\\evil.example", "/%5Cevil.example"),
    ):
        response = post(console, "/login", token=token, next=target)
        assert (response.status, response.headers["location"]) == (303, location)
    cookie, *attributes = response.headers["set-cookie"].split("; ")
    assert {"HttpOnly", "SameSite=lax", "Secure"} <= set(attributes)
    assert b"Log out" in console.request("/agents", cookie=cookie).body
    assert "Max-Age=0" in post(console, "/logout", cookie).headers["set-cookie"]


def test_the_whole_token_line_of_a_credentials_file_logs_in(secure, replicas):
    console, token = replicas[0], secure.create_user("paula", roles=["reader"])
    cookie = log_in(console, f'token = "{token}"')
    assert console.request("/agents", cookie=cookie).status == 200


def test_each_user_has_their_own_permissions_and_name_on_every_replica(secure, replicas):
    boss = log_in(replicas[0], secure.create_user("boss", roles=["reader"]))
    clerk = secure.create_user("clerk", Grant.on("default/shared", "read", "write"))
    clerk = log_in(replicas[1], clerk)
    for value, console in enumerate(replicas, 2):
        assert b"a fortune" in console.request("/key?id=salaries&key=k", cookie=boss).body
        assert console.request("/key?id=salaries&key=k", cookie=clerk).status == 403
        assert b"salaries" not in console.request("/agents", cookie=clerk).body
        form = fields_in(unwrapped(console.request(EDIT, cookie=clerk).body.decode()))
        form |= {"value": value, "reason": "to see", "actor": "boss"}
        assert b"may not write" in post(console, EDIT, boss, **form).body
        assert post(console, EDIT, clerk, origin="https://evil.example", **form).status == 403
        assert post(console, EDIT, clerk, **form).status == 303
    with secure.client() as admin:
        _, *edits = admin.replay("shared")
    assert [(edit.user, edit.metadata.actor) for edit in edits] == [("clerk", "clerk")] * 2


def test_a_trace_ends_when_its_users_role_is_narrowed(secure, replicas):
    console, grant = replicas[0], Grant.on("default/salaries", "read")
    cookie = log_in(console, secure.create_user("payroll", grant))
    address = post(console, "/trace?id=salaries&key=k", cookie, text="fortune").headers["location"]
    download = address.replace("/trace?", "/trace/download?as=json&")
    with secure.client() as admin:
        admin.auth.set_role("unrelated", [grant])
        assert "a fortune" in str(console.request(download, cookie=cookie).body)
        admin.auth.set_role("of-payroll", [Grant.on("default/shared", "read")])
    for path in (address, download):
        response = console.request(path, cookie=cookie)
        assert (response.status, b"fortune" in response.body) == (404, False)


def test_only_an_erasure_repeats_the_trace_of_a_user_of_one_namespace(secure, replicas):
    console = replicas[0]
    cookie = log_in(console, secure.create_user("local", Grant.on("local/*", "read")))
    with secure.client() as root:
        admin = root.with_options(namespace="local")
        admin.put("notes", "k", "Ada has a secret. It is a fortune.")
        started = post(console, "/trace?ns=local&id=notes&key=k", cookie, text="fortune")
        address = started.headers["location"]

        def page():
            body = console.request(address, cookie=cookie).body.decode()
            return "<progress" not in body and text_of(body)

        traced_commit = re.search(r"commit \d+", eventually(page))[0]
        admin.put("other", "k", 1)
        assert re.search(r"commit \d+", eventually(page))[0] == traced_commit
        assert "Ada has a secret" in page()
        admin.erase("notes", everything=True, reason="request")
        assert "Ada has a secret" not in eventually(page)


@pytest.mark.slow
def test_a_trace_is_private_and_offers_only_the_changes_that_its_user_may_make(secure, replicas):
    console = replicas[0]

    def page(cookie, path):
        def finished():
            response = console.request(path, cookie=cookie)
            assert response.status == 200, path
            return b"<progress" not in response.body and unwrapped(response.body.decode())

        return eventually(finished)

    def trace(cookie):
        return post(console, f"/trace?id={thread}", cookie, text=WRONG_TEXT).headers["location"]

    with secure.client() as admin:
        truth = play(Bot(StatehouseSaver(admin), StatehouseStore(admin)), customers=2)
    thread = next(iter(truth.told))
    reader = log_in(console, secure.create_user("auditor", roles=["reader"]))
    grants = Grant.on("default/*", "read"), Grant.on("default/store/notes", "write")
    editor = log_in(console, secure.create_user("editor", *grants))

    address = trace(reader)
    assert "head office" in page(reader, address)
    memory = "id=store/faq&key=:return-window"
    for path in (
        *(address, "/threads?where=user_id=ada", "/memories?in=notes/ada"),
        *(f"/agent?id={thread}", f"/agent?id={thread}&raw=1", f"/key?{memory}"),
    ):
        # The label of each control that opens a form ends with an ellipsis.
        controls = re.findall(r'class="(?:button|more)[^>]*>([^<]*…) ?<', page(reader, path))
        assert controls == [], path
    for path in ("/trace?", "/trace/download?", "/trace/repair?"):
        assert console.request(address.replace("/trace?", path), cookie=editor).status == 404

    address = trace(editor)
    assert "Repair…" in page(editor, address)
    repair = address.replace("/trace?", "/trace/repair?")
    assert post(console, repair, reader, replacement=RIGHT_TEXT).status == 404
    preview = unwrapped(post(console, repair, editor, replacement=RIGHT_TEXT).body.decode())
    choices = dict(re.findall(r'name="(action-\d+)" value="(\w+)" checked', preview))
    fields = fields_in(preview) | choices | {"replacement": RIGHT_TEXT}
    post(console, repair, editor, **fields, reason="planted")
    outcome = text_of(page(editor, address))
    assert f"Repaired {len(truth.memories) - 1} memories" in outcome
    assert "1 memory still has the text. faq/return-window" in outcome


def test_revocation_ends_a_login_and_its_stream(secure, replicas):
    token = secure.create_user("leaver", roles=["reader"])
    cookie = log_in(replicas[0], token)
    assert [console.request("/cluster", cookie=cookie).status for console in replicas] == [200] * 2
    with closing(replicas[0].connect()) as connection, secure.client() as admin:
        connection.request("GET", "/events", headers={"cookie": cookie})
        stream = connection.getresponse()
        assert any(line == b"data: {}\n" for line in stream)
        admin.auth.revoke_token(token.split("_")[1])
        admin.put("afterwards", "k", 1)
        for console in replicas:
            assert console.request("/cluster", cookie=cookie).status == 401
        rest = [stream.readline() for _ in range(100)]
        assert rest[-1] == b""
        assert b"afterwards" not in b"".join(rest)


@pytest.mark.slow
def test_console_stays_ready_without_a_leader(tmp_path):
    with SecureCluster(tmp_path, nodes=2, clients="both") as cluster:
        with cluster.client() as admin:
            admin.auth.set_user("admin", ["admin"])
        token = cluster.create_user("ada", roles=["reader"])
        survivor, other = cluster.nodes
        credentials = str(cluster.directory / "certs/admin.toml")
        address = survivor.client_address
        with cluster.client() as admin:
            wait_for_background_work(admin, addresses=[address])
            other.signal(signal.SIGKILL)
            eventually(lambda: not admin.cluster.status(address).leader_name)
        certs = cluster.directory / "certs"
        options = "--tls-cert", f"{certs}/n1/node.crt", "--tls-key", f"{certs}/n1/node.key"
        tls = ssl.create_default_context(cadata=cluster.credentials()["ca"])
        with running_console(address, *options, credentials=credentials) as url:
            console = Gateway(url.removesuffix("/"), tls=tls)
            assert console.request("/v1/health").status == 200
            page = console.request("/cluster", cookie=log_in(console, token))
            assert (page.status, "statehousenoleader" in str(page.body)) == (200, True)


@pytest.mark.slow
def test_a_long_outage_leaves_the_cluster_page_and_nothing_else(tmp_path):
    flags = ("--max-stale-read-time", "2")
    with SecureCluster(tmp_path, nodes=2, clients="both", flags=flags) as cluster:
        with cluster.client() as admin:
            admin.auth.set_user("admin", ["admin"])
            admin.with_options(namespace="payroll").put("a", "k", 1)
        token, revoked = (cluster.create_user(name, roles=["reader"]) for name in ("ada", "bob"))
        survivor, other = cluster.nodes
        certs, address = cluster.directory / "certs", survivor.client_address
        options = "--tls-cert", f"{certs}/n1/node.crt", "--tls-key", f"{certs}/n1/node.key"
        tls = ssl.create_default_context(cadata=cluster.credentials()["ca"])

        @contextmanager
        def started():
            ca = {"STATEHOUSE_CA": str(certs / "ca.crt"), "STATEHOUSE_TIMEOUT": "3"}
            with running_gateway(address, "--console", *options, **ca) as gateway:
                yield Gateway(gateway.console_url.removesuffix("/"), tls=tls)

        with started() as console, cluster.client() as admin:
            cookie, revoked_cookie = log_in(console, token), log_in(console, revoked)
            assert b"payroll" in console.request("/agents", cookie=cookie).body
            admin.auth.revoke_token(revoked.split("_")[1])
            cluster.wait_for_all_nodes(admin)
            other.signal(signal.SIGKILL)
            refusal = eventually(
                lambda: (page := console.request("/agents", cookie=cookie)).status == 503 and page
            )
            assert b'href="/cluster"' in refusal.body
            with started() as restarted:
                for replica in (console, restarted):
                    page = replica.request("/cluster", cookie=cookie)
                    assert page.status == 200
                    assert b"payroll" not in page.body
                    assert "n2 unreachable" in text_of(page.body.decode())
                assert restarted.request("/agents", cookie=cookie).status == 503
            # Without a leader, the node cannot tell an unknown token from a new one.
            refusal = console.request("/cluster", cookie=revoked_cookie)
            assert (refusal.status, b"Commits" in refusal.body) == (503, False)
            assert console.request("/cluster").status == 401


def test_health_needs_no_login_and_follows_the_cluster(secure, replicas):
    def statuses():
        return [each.request("/v1/health", host="10.1.2.3:8600").status for each in replicas]

    assert statuses() == [200, 200]
    (node,) = secure.nodes
    node.signal(signal.SIGKILL)
    assert node.wait_for_exit(TIMEOUT_S)
    eventually(lambda: statuses() == [503, 503])
    secure.start(node)
    eventually(lambda: statuses() == [200, 200])


def test_pages_name_the_login_beside_the_claimed_actor(secure, replicas):
    secure.create_user("cleo", roles=["writer"])
    with secure.client("cleo") as cleo:
        cleo.put("policy", "limit", 9, actor="cleo")
        with cleo.begin_transaction(actor="login=grace", run_id="approving") as tx:
            tx.put("loan", "approval", tx.get("policy", "limit"))
    cookie = log_in(replicas[0], secure.create_user("auditor", roles=["reader"]))
    for path in (
        "/agents",
        "/agent?id=loan",
        "/key?id=loan&key=approval",
        "/impact?id=policy&key=limit",
        "/run?run=approving",
    ):
        text = text_of(replicas[0].request(path, cookie=cookie).body.decode())
        assert r"login=cleo login\=grace" in text, path
        assert "login=grace" not in text
        assert "login=cleo cleo" not in text
