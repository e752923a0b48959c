"""Role-based access control is enforced on every node, and changes take effect as documented."""

import json
import signal
import threading
import time
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from unittest import mock

import grpc
import pytest
from langchain_core.messages import AIMessage, ToolMessage
from langgraph.graph import START, MessagesState, StateGraph
from statehouse._client.session.endpoints import Endpoints
from statehouse._client.transport import channel
from statehouse._values.formatting import format_ts
from statehouse.cli.commands import expire
from statehouse.cli.main import run
from statehouse.errors import NotAuthenticatedError, OverloadedError
from statehouse.integrations.chat import Chat
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.models import Grant, Ownership, Quota
from statehouse.models.events import CursorChange, LabelChange
from statehouse_proto.services import STATE_SERVICE, V1_SERVICE, methods
from statehouse_proto.v2 import common_pb2
from statehouse_server.core import limits

from statehouse import (
    InvalidRequestError,
    PermissionDeniedError,
    Scan,
    Statehouse,
    StatehouseError,
    TransactionError,
    conversations,
    provenance,
)
from tests.administration.reconnect_storm import reconnect_all
from tests.helpers import members
from tests.helpers.agents import error_message
from tests.helpers.console import Browser, running_console
from tests.helpers.searches import search_with_an_index
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import eventually

KEY = {"namespace": "default", "agent_id": "bob", "key": "secret"}


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    flags = "--max-stale-read-time", "3"
    with SecureCluster(tmp_path_factory.mktemp("access"), flags=flags) as cluster:
        cluster.create_user("clerk", Grant.on("default/bill-*", "read", "write"))
        with cluster.client() as admin:
            admin.put("bob", "secret", 1, actor="bob", reason="private")
        yield cluster


def denied(call, *arguments, **options):
    """Return the user, verb and scope of the permission error that the call must raise."""
    with pytest.raises(StatehouseError) as raised:
        call(*arguments, **options)
    error = raised.value
    if isinstance(error, TransactionError):
        # Aborted, or in doubt if an earlier attempt got no response.
        error = error.cause
    assert isinstance(error, PermissionDeniedError)
    return f"{error.user} {error.verb} {error.scope}"


def test_only_a_user_who_could_run_a_job_can_silence_its_alert(secure):
    secure.create_user("job-reader", roles=["reader"])
    secure.create_user("job-backup", roles=["operator", "reader"])
    secure.create_user("job-expiry", Grant.on("default/*", "read", "write", "erase"))
    with secure.client("job-backup") as backup, secure.client("job-expiry") as expiry:
        backup.cluster.record_erasure_export()
        expiry.cluster.record_thread_expiry()
        assert denied(backup.cluster.record_thread_expiry)
        assert denied(expiry.cluster.record_erasure_export)
        assert denied(expiry.with_options(namespace="other").cluster.record_thread_expiry)
    for user in ("job-reader", "clerk"):  # The clerk may write only some agents.
        with secure.client(user) as client:
            assert denied(client.cluster.record_erasure_export)
            assert denied(client.cluster.record_thread_expiry)


def test_only_an_admin_sees_who_loads_the_cluster(secure, capsys):
    secure.create_user("indexer", roles=["reader"])
    secure.create_user("on-call", roles=["operator", "reader"])
    with secure.client("indexer") as indexer:
        for _ in range(50):
            indexer.get("bob", "secret")
    url = ",".join(node.client_address for node in secure.nodes)

    def show_load(user):
        options = ["--url", url, "--credentials", str(secure.directory / f"certs/{user}.toml")]
        return run([*options, "-o", "json", "cluster", "status", "--load"]), capsys.readouterr()

    code, output = show_load("admin")
    loads = {load["client"]: load for load in json.loads(output.out)}
    assert (code, loads["indexer"]["commits_per_s"]) == (0, 0)
    assert loads["indexer"]["reads_per_s"] >= 50 / 30
    assert not any(name.startswith("node") for name in loads)
    code, output = show_load("on-call")
    assert (code, output.out, "on-call may not" in output.err) == (1, "", True)


def test_a_chat_step_and_its_attribution_respect_permissions(secure):
    own = Grant.on("shop/chat/ben", "read", "write")
    secure.create_user("ben-bot", own, Grant.on("shop/policy", "read"))
    with (
        secure.client(namespace="shop") as admin,
        secure.client("ben-bot", namespace="shop") as bot,
    ):
        with Chat("eve", admin).step() as step:
            step.put("policy", "limit", 1000)
            step.append({"role": "user", "content": "private"})
        for chat in (Chat("cy", admin), Chat("ben", bot)):
            with chat.step() as step:
                step.get("policy", "limit")
                step.append({"role": "assistant", "content": chat.agent_id})
        step = chat.step()
        step.put("policy", "limit", 5)
        step.append({"role": "assistant", "content": "saved"})
        assert denied(step.commit) == "ben-bot write shop/policy"
        assert denied(Chat("eve", bot).messages) == "ben-bot read shop/chat/eve"
        assert denied(Chat("ben", bot, erase_on_delete=True).delete).startswith("ben-bot erase")
        (key,) = chat.read().keys

        impact = conversations.impact(bot, "policy", "limit")
        writer = conversations.written_by(bot, "policy", "limit")
        assert [reader.answer.text for reader in impact.readers] == ["chat/ben"]
        assert (writer.agent_id, writer.steps) == ("policy", ())
        trace = provenance.trace(bot, "1000", memory=("policy", "limit"))
        assert [thread.agent_id for thread in trace.threads] == ["chat/ben"]
        assert (trace.origins[0].kind, trace.gaps[0].reason) == ("unknown", "permissions")
        assert provenance.find_remaining(bot, "private").gaps
        also = [("chat/eve", "key", 1)]
        assert denied(lambda: bot.impact("policy", "limit", also=also)).endswith("chat/eve")
        seen = repr((impact, writer, trace, bot.explain("chat/ben", key)))
        assert [text for text in ("private", "chat/eve", "chat/cy") if text in seen] == []


def test_a_saver_that_may_not_store_its_answer_tools_warns_once(secure, caplog):
    secure.create_user("mailer", Grant.on("mail/t-*", "read", "write"))
    call = {"id": "1", "name": "send_email", "args": {"body": "365 days"}}
    messages = [
        AIMessage("", tool_calls=[call]),
        ToolMessage("Sent", tool_call_id="1"),
        ("ai", "Ok"),
    ]
    builder = StateGraph(MessagesState).add_node("send", lambda _: {"messages": messages})
    builder.add_edge(START, "send")
    with (
        secure.client(namespace="mail") as admin,
        secure.client("mailer", namespace="mail") as bot,
    ):
        graph = builder.compile(checkpointer=StatehouseSaver(bot, answer_tools=["send_email"]))
        graph.invoke({"messages": ["Hello"]}, {"configurable": {"thread_id": "t-1"}})
        assert caplog.text.count(" --namespace mail threads --answer-tools send_email") == 1
        assert denied(conversations.set_answer_tools, bot, []).endswith(".statehouse/settings")

        conversations.set_answer_tools(admin, ["send_email"])
        assert provenance.trace(admin, "365 days", thread="t-1").threads[0].exposure == "told"
        limited = provenance.trace(bot, "365 days", thread="t-1")
        assert limited.threads[0].exposure == "unknown"
        assert limited.gaps[0].names == (".statehouse/settings",)


@pytest.mark.usefixtures("transport")
def test_short_range_reads_need_permission_for_every_agent(secure):
    with secure.client("clerk") as clerk:
        assert denied(clerk.list_keys, "bob") == "clerk read default/bob"
        assert denied(clerk.scan_prefix, "bob", "") == "clerk read default/bob"
        queries = Scan("bill-0", ""), Scan("bob", "")
        assert denied(clerk.read, *queries) == "clerk read default/bob"


@pytest.mark.parametrize(("quota", "maximum"), [("reads_per_s", 1), ("bytes_per_s", 100)])
@pytest.mark.usefixtures("transport")
def test_short_range_reads_count_against_quotas(secure, quota, maximum):
    with secure.client() as admin:
        admin.put("short", "k" * 200, 1)
        admin.auth.set_role(quota, quota=Quota(**{quota: maximum}))
    secure.create_user(quota, roles=["reader", quota])
    with secure.client(quota, timeout=0.4) as client:

        def exceeded_quota():
            try:
                client.scan_prefix("short", "")
            except StatehouseError as error:
                return getattr(error, "quota", None)

        assert eventually(exceeded_quota) == quota


def test_a_long_read_succeeds_when_the_read_quota_is_exhausted(secure):
    """A retry must not spend the quota on the Exchange RPC before it opens the streaming RPC."""
    count = limits.CHUNK_ROWS_MAX + 1
    with secure.client() as admin:
        with admin.begin_transaction() as tx:
            for number in range(count):
                tx.put("long", f"k{number}", 1)
        admin.auth.set_role("few-reads", quota=Quota(reads_per_s=1))
    secure.create_user("patient", roles=["reader", "few-reads"])
    with secure.client("patient", timeout=10) as client:
        client.get("long", "k0")
        assert len(client.list_keys("long")) == count


def test_erasure_reports_and_erases_only_permitted_agents(secure):
    grants = Grant.on("gdpr/own*", "read", "erase"), Grant.on("gdpr/seen", "read")
    secure.create_user("eraser", *grants, Grant.on("gdpr/blind", "erase"))
    with secure.client() as admin, secure.client("eraser") as eraser:
        admin.with_options(namespace="gdpr").put("own", "phone", "555-0199")
        admin.with_options(namespace="gdpr").put("blind", "phone", "555-0199")
        for fork in ("own-copy", "seen", "hidden"):
            admin.with_options(namespace="gdpr").fork("own", fork)
            admin.with_options(namespace="gdpr").put(fork, "phone", "555-0199")
            admin.with_options(namespace="gdpr").remove_agent(fork)
        assert eraser.with_options(namespace="gdpr").list_agents(removed=True) == [
            "own-copy",
            "seen",
        ]
        options = {"everything": True, "forks": True, "timeout": 0}
        erase = eraser.with_options(namespace="gdpr").erase
        erased = erase("own", **options)
        assert [fork.agent for fork in erased.forks] == ["own-copy"]
        assert ([copy.agent for copy in erased.remaining], erased.incomplete) == (["seen"], True)
        assert denied(erase, "hidden", **options, dry_run=True) == "eraser read gdpr/hidden"
        assert erase("blind", **options).incomplete
        assert admin.with_options(namespace="gdpr").get("blind", "phone") is None


def test_a_dry_run_knows_which_forks_the_user_may_erase(secure):
    secure.create_user("planner", Grant.on("plan/*", "read"), Grant.on("plan/own*", "erase"))
    with secure.client() as admin, secure.client("planner") as planner:
        admin.with_options(namespace="plan").put("own", "phone", "555-0199")
        for parent, fork in (("own", "foreign"), ("foreign", "own-copy")):
            admin.with_options(namespace="plan").fork(parent, fork)
            admin.with_options(namespace="plan").put(fork, "phone", "555-0100")
        erase = partial(
            planner.with_options(namespace="plan").erase, everything=True, forks=True, timeout=0
        )
        assert denied(erase, "foreign") == "planner erase plan/foreign"
        assert admin.with_options(namespace="plan").get("own-copy", "phone") == "555-0100"
        for erased in (erase("own", dry_run=True), erase("own")):
            assert [fork.agent for fork in erased.forks] == ["own-copy"]
            assert [copy.agent for copy in erased.remaining] == ["foreign"]


def test_a_dry_run_does_not_disclose_the_keys_of_a_hidden_fork(secure):
    secure.create_user("prober", Grant.on("probe/own", "read", "write"))
    with secure.client() as admin, secure.client("prober") as prober:
        prober.with_options(namespace="probe").put("own", "unrelated", 1)
        admin.with_options(namespace="probe").fork("own", "hidden")
        admin.with_options(namespace="probe").put("hidden", "patient/ada", 1)
        for guess in ("patient/ada", "patient/bob"):
            prober.with_options(namespace="probe").put("own", guess, 1)
            assert (
                prober.with_options(namespace="probe")
                .erase("own", key=guess, dry_run=True)
                .incomplete
            )


def test_roles_limit_reads_and_writes(secure):
    with secure.client() as admin, secure.client("clerk") as clerk:
        clerk.put("bill-1", "total", 12)
        assert clerk.get("bill-1", "total") == 12
        assert denied(clerk.put, "bob", "secret", 2) == "clerk write default/bob"
        assert denied(clerk.get, "bob", "secret") == "clerk read default/bob"
        tx = clerk.begin_transaction()
        for number in range(999):
            tx.write("bill-1", f"k{number}", number)
        tx.write("bob", "secret", 3)
        denied(tx.commit)
        assert clerk.list_keys("bill-1") == ["total"]
        assert admin.get("bob", "secret") == 1
        assert [event.user for event in admin.replay("bill-1")] == ["clerk"]
        assert clerk.auth.check_access("write", "bill-1", user="clerk").allowed
        assert denied(clerk.auth.check_access, "write", "bill-1", user="admin") == "clerk admin *"


@pytest.mark.parametrize("query", ["overdue", "no match"])
def test_a_cached_search_ends_with_the_permission(secure, query, monkeypatch):
    search_with_an_index(monkeypatch)
    user = f"searcher-{query[0]}"
    secure.create_user(user, Grant.on("default/notes", "read"))
    with secure.client() as admin, secure.client(user) as searcher:
        admin.put("notes", "bill", "overdue")
        assert searcher.search("notes", "overdue")
        admin.auth.set_role(f"of-{user}", [Grant.on("default/other", "read")])

        with pytest.raises(PermissionDeniedError):
            searcher.search("notes", query)
        assert searcher._session.search_cache.size_bytes == 0


def test_a_cached_search_follows_an_erasure_in_a_hidden_ancestor(secure, monkeypatch):
    search_with_an_index(monkeypatch)
    secure.create_user("fork-searcher", Grant.on("search/fork", "read"))
    with secure.client() as admin, secure.client("fork-searcher") as searcher:
        for key in ("bill", "secret"):
            admin.with_options(namespace="search").put("parent", key, f"overdue {key}")
        admin.with_options(namespace="search").fork("parent", "fork")
        before = searcher.with_options(namespace="search").search("fork", "bill")
        admin.with_options(namespace="search").erase("parent", key="secret", timeout=0)

        # The erased record is not a hit, so only the score shows whether it is still indexed.
        (hit,) = searcher.with_options(namespace="search").search("fork", "bill")
        assert hit.score == admin.with_options(namespace="search").search("fork", "bill")[0].score
        assert hit.score != before[0].score


def test_data_of_other_users_is_hidden(secure):
    with secure.client() as admin, secure.client("clerk") as clerk:
        with admin.begin_transaction(reason="private") as tx:
            tx.write("bill-2", "from", tx.get("bob", "secret"))
            tx.write("bob", "told", "bill-2")
        conditional = clerk.begin_transaction()
        conditional.write("bill-2", "k", 1)
        conditional.require("bob", "secret", version=7)
        # A conflict would reveal the current version.
        assert denied(conditional.commit) == "clerk read default/bob"
        assert denied(clerk.fork, "bob", "bill-3", at=1) == "clerk read default/bob"
        assert denied(clerk.merge, "bob", "bill-2") == "clerk read default/bob"
        assert denied(clerk.remove_agent, "bill-2") == "clerk erase default/bill-2"
        assert denied(lambda: list(clerk.replay())) == "clerk read default/*"
        assert denied(clerk.retention.set, versions=1) == "clerk admin default/*"
        assert denied(clerk.retention.set, agents="b", versions=1) == "clerk admin default/*"
        with pytest.raises(PermissionDeniedError, match=r"may not admin or read default/\*"):
            clerk.retention.list()
        assert denied(clerk.cluster.transfer_leadership) == "clerk operate *"
        assert denied(clerk.auth.set_user, "clerk", ["admin"]) == "clerk admin *"
        assert set(admin.list_agents()) > set(clerk.list_agents()) >= {"bill-2"}
        assert all(agent.startswith("bill-") for agent in clerk.list_agents())
        admin.with_options(namespace="private").put("bob", "secret", 1)
        assert clerk.list_namespaces() == ["default"]
        (event,) = clerk.replay("bill-2", with_reads=True)
        assert event.reads == ()
        text = str(clerk.explain("bill-2", "from").to_dict())
        assert "bob" not in text
        assert "'hidden'" in text


def test_a_merge_label_needs_permission_to_read_its_source(secure):
    with secure.client() as admin, secure.client("clerk") as clerk:
        last = clerk.put("bill-6", "k", 1)
        admin.fork("bill-6", "bill-7")
        admin.fork("bill-7", "hidden")
        admin.put("hidden", "k", 2)
        admin.merge("hidden", "bill-7")
        # A forged merge label would pin the hidden agent's history despite retention rules.
        for extra in ({}, {"merge.source": "bill-7", "merge.source_ts": str(last)}):
            tx = clerk.begin_transaction(extra=extra)
            tx._buffer_system_change("bill-6", LabelChange("merged/hidden", last))
            assert denied(tx.commit) == "clerk read default/hidden"
        assert [label.name for label in admin.labels.list("bill-7")] == ["merged/hidden"]
        assert clerk.labels.list("bill-7") == []
        clerk.merge("bill-7", "bill-6")
        assert [label.name for label in clerk.labels.list("bill-6")] == ["merged/bill-7"]
        assert clerk.get("bill-6", "k") == 2


def test_user_cannot_move_another_users_cursor(secure):
    secure.create_user("reader", Grant.on("default/bill-*", "read"))
    with secure.client("clerk") as clerk, secure.client("reader") as reader:
        last = clerk.put("bill-4", "k", 1)
        clerk.subscribe("clerks", "bill-4", start=0).ack(last)
        subscription = reader.subscribe("clerks", "bill-4")
        assert denied(subscription.ack, reader.head().commit_ts) == "reader write default/*"
        (cursor,) = reader.cursors.list()
        assert cursor.position == last


def test_restricted_user_can_delete_only_its_own_cursors(secure):
    secure.create_user("auditor", Grant.on("default/bill-*", "read"))
    secure.create_user("outsider", Grant.on("elsewhere/*", "read"))
    with secure.client("clerk") as clerk, secure.client("auditor") as auditor:
        clerk.put("bill-8", "k", 1)
        clerk.subscribe("mailer", "bill-8")
        assert denied(auditor.cursors.delete, "mailer") == "auditor write default/*"
        with secure.client("outsider") as outsider:
            for name in ("mailer", "unknown"):
                tx = outsider.begin_transaction()
                tx._buffer_system_change("", CursorChange(name, 0, deleted=True))
                assert denied(tx.commit) == "outsider read default/*"
        clerk.cursors.delete("mailer")
        assert "mailer" not in [cursor.name for cursor in clerk.cursors.list()]


def test_reserved_access_namespace_cannot_be_addressed(secure):
    with secure.client() as admin:
        for agent, key, namespace in (
            ("a", "k", "\0access"),
            ("\0access", "k", None),
            ("a", "\0access", None),
        ):
            with pytest.raises(InvalidRequestError):
                admin.with_options(namespace=namespace).put(agent, key, 1)
    location = {"namespace": "\0access", "agent_id": "\0access", "key": "user/admin"}
    bearer = ("authorization", f"Bearer {secure.credentials()['token']}")
    for name in ("Get", "ListKeys", "Replay"):
        fields = {field: location[field] for field in ("namespace", "agent_id")}
        fields |= {"key": location["key"]} if name == "Get" else {}
        for node in secure.nodes:
            error = secure.call(node, STATE_SERVICE, name, bearer, **fields)
            assert error.code() is grpc.StatusCode.INVALID_ARGUMENT


def commit_latencies_s(client, count):
    """Return the latency of each of `count` commits."""
    latencies_s = []
    for number in range(count):
        started_s = time.monotonic()
        client.put("bill-9", "k", number)
        latencies_s.append(time.monotonic() - started_s)
    return latencies_s


@pytest.mark.usefixtures("transport")
def test_quota_throttles_only_its_user(secure):
    with secure.client() as admin:
        admin.auth.set_role("slow", quota=Quota(commits_per_s=2, watchers=1))
        secure.create_user("hasty", roles=["writer", "slow"])
        with (
            secure.client("hasty") as throttled,
            secure.client("hasty", timeout=0.4) as short_timeout,
        ):
            # The burst allows two commits, and a third overdraws the budget.
            assert sum(commit_latencies_s(throttled, 5)) > 0.9

            def overloaded_error():
                try:
                    short_timeout.put("bill-9", "k", 9)
                except StatehouseError as error:
                    cause = getattr(error, "cause", None)
                    return cause if isinstance(cause, OverloadedError) else None

            error = eventually(overloaded_error)
            assert (error.quota, error.maximum) == ("commits_per_s", 2)
            assert 0 < error.retry_after_s <= 0.6

            def rejected_watcher():
                # The quota applies per node, so both watches go to the leader.
                with (
                    mock.patch.object(Endpoints, "next_reader", return_value=""),
                    closing(throttled.replay("bill-9", follow=True)) as stream,
                ):
                    next(stream)
                    try:
                        next(short_timeout.replay("bill-9", follow=True))
                    except OverloadedError as error:
                        return str(error)

            assert "close a watch first" in eventually(rejected_watcher)
        # If the quota applied to the admin, each of these would wait half a second.
        assert min(commit_latencies_s(admin, 9)[4:]) < 0.3
        assert admin.auth.describe().roles[-1].quota == Quota(commits_per_s=2, watchers=1)


def test_concurrent_user_creation_does_not_revoke_tokens(secure, monkeypatch):
    with secure.client() as admin, secure.client() as other:
        begin = other.auth._transaction

        def begin_after_concurrent_creation(*fields):
            if all(user.name != "twin" for user in admin.auth.describe().users):
                admin.auth.set_user("twin", ["reader"])
                admin.auth.create_token("twin")
            return begin(*fields)

        monkeypatch.setattr(other.auth, "_transaction", begin_after_concurrent_creation)
        other.auth.set_user("twin", ["writer"])
        (twin,) = (user for user in admin.auth.describe().users if user.name == "twin")
        assert (twin.roles, len(twin.tokens)) == (("writer",), 1)

        admin.auth.remove_user("twin")
        other.auth.set_user("twin", ["reader"])


def test_all_authentication_failures_look_the_same(secure):
    expired_at = datetime.now(UTC) - timedelta(seconds=1)
    with secure.client() as admin:
        admin.auth.set_user("late", ["reader"])
        expired_token = admin.auth.create_token("late", expired_at)
    errors = {
        (error.code(), error.details())
        for headers in (
            (),
            (("authorization", "Bearer sh_1_wrong"),),
            (("authorization", f"Bearer {expired_token}"),),
            (("authorization", f"Basic {expired_token}"),),
            (("statehouse-user", "admin"),),
        )
        for node in secure.nodes
        for error in [secure.call(node, STATE_SERVICE, "Get", *headers, **KEY)]
    }
    ((code, text),) = errors
    assert code is grpc.StatusCode.UNAUTHENTICATED
    assert "token is invalid, expired or revoked" in text


@pytest.mark.parametrize("name", ["Commit", "Scan"])
def test_unauthenticated_request_is_rejected_before_its_body_arrives(secure, name):
    stop = threading.Event()
    credentials = grpc.ssl_channel_credentials(secure.credentials()["ca"].encode())
    with grpc.secure_channel(secure.nodes[0].client_address, credentials) as channel:
        start = channel.stream_stream(methods(STATE_SERVICE)[name].path)

        def code():
            return start(iter(stop.wait, True), timeout=20).code()

        # A lagging node cannot tell yet that the credentials are invalid.
        eventually(lambda: code() is grpc.StatusCode.UNAUTHENTICATED)
        stop.set()


def test_permissions_apply_to_v1_clients_on_every_node(secure):
    clerk = ("authorization", f"Bearer {secure.credentials('clerk')['token']}")
    for node in secure.nodes:
        fields = {"namespace": "default", "agent_id": "bill-5", "key": "k"}
        for agent, code in (("bill-5", None), ("bob", grpc.StatusCode.PERMISSION_DENIED)):
            fields["agent_id"] = agent
            txn_id = secure.call(node, V1_SERVICE, "BeginTransaction", clerk).txn_id
            secure.call(node, V1_SERVICE, "Write", clerk, txn_id=txn_id, value={"n": 1}, **fields)
            for response in (
                secure.call(node, V1_SERVICE, "Commit", clerk, txn_id=txn_id),
                secure.call(node, V1_SERVICE, "GetState", clerk, **fields),
            ):
                assert code is (response.code() if isinstance(response, grpc.RpcError) else None)
    with secure.client() as admin:
        assert {event.user for event in admin.replay("bill-5")} == {"clerk"}


def test_tokens_never_appear_in_node_files_or_logs(secure):
    with secure.client("clerk") as clerk:
        assert denied(clerk.put, "bob", "secret", 2) == "clerk write default/bob"
    secrets = [secure.credentials(user)["token"].encode() for user in ("admin", "clerk")]
    for node in secure.nodes:
        files = [file for file in node.directory.rglob("*") if file.is_file()]
        assert node.log in files
        for file in files:
            # The running node may delete files concurrently.
            with suppress(FileNotFoundError):
                assert not any(secret in file.read_bytes() for secret in secrets)
    logged = "".join(node.log.read_text() for node in secure.nodes)
    assert "Denied a call user=clerk verb=write scope=default/bob" in logged


def test_cli_grants_and_revokes_access(secure, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("STATEHOUSE_CREDENTIALS", str(secure.directory / "certs/admin.toml"))
    monkeypatch.setenv("STATEHOUSE_URL", ",".join(node.client_address for node in secure.nodes))

    def statehousectl(*arguments, code=0):
        assert run(arguments) == code
        return capsys.readouterr()

    assert "no user 'carl'" in statehousectl("token", "create", "carl", code=1).err
    statehousectl("role", "set", "spy", "--allow", "read", "--scope", "default/bob")
    statehousectl("user", "set", "carl", "--role", "spy")
    assert "is assigned to carl" in statehousectl("role", "delete", "spy", code=1).err
    statehousectl("user", "set", "carl", "--role", "reader")
    statehousectl("role", "delete", "spy")
    statehousectl("token", "create", "carl", "--expires", "1h")
    assert (tmp_path / "carl.toml").stat().st_mode & 0o777 == 0o600
    assert "already" in statehousectl("token", "create", "carl", code=1).err
    listing = json.loads(statehousectl("access", "show", "-o", "json").out)
    (token,) = next(user["tokens"] for user in listing["users"] if user["name"] == "carl")
    monkeypatch.delenv("STATEHOUSE_URL")
    with secure.client() as admin, Statehouse(credentials="carl.toml") as carl:
        secure.wait_for_all_nodes(admin)
        assert carl.get("bob", "secret") == 1
        admin.auth.revoke_token(token["token_id"])
        with pytest.raises(NotAuthenticatedError):
            carl.get("bob", "secret")


@pytest.mark.usefixtures("transport")
def test_token_rotation_causes_no_downtime(secure, monkeypatch):
    # Rotation must work even if the client never reconnects.
    monkeypatch.setattr(channel, "CONNECTED_S", 1000.0)
    old_token = secure.create_user("deputy", Grant.on("default/deputy", "read", "write"))
    with secure.client() as admin, secure.client("deputy") as deputy:
        first = deputy.put("deputy", "k", 1)
        events = deputy.watch("deputy", after=first - 1)
        assert next(events).commit_ts == first
        new_credentials = admin.auth.export_credentials(admin.auth.create_token("deputy"))
        (secure.directory / "certs/deputy.toml").write_text(new_credentials)
        admin.auth.revoke_token(old_token.split("_")[1])
        secure.wait_for_all_nodes(admin)
        second = deputy.put("deputy", "k", 2)
        assert next(events).commit_ts == second
        assert deputy.list_keys("deputy") == ["k"]


@pytest.mark.usefixtures("transport")
def test_revoked_token_is_rejected_on_open_streams_and_by_later_leaders(secure):
    token = secure.create_user("guest", Grant.on("default/guest", "read", "write"))
    with secure.client() as admin, secure.client("guest") as guest:
        guest.put("guest", "k", 1)
        events = guest.watch("guest")
        assert guest.get("guest", "k") == 1
        admin.auth.revoke_token(token.split("_")[1])
        secure.wait_for_all_nodes(admin)
        for _ in range(2):
            with pytest.raises(NotAuthenticatedError):
                guest.get("guest", "k")
            with pytest.raises(TransactionError) as raised:
                guest.put("guest", "k", 2)
            assert isinstance(raised.value.cause, NotAuthenticatedError)
            with pytest.raises(NotAuthenticatedError):
                guest.get_state("guest", "k", stale=True)
            members.transfer_leadership(admin)
        with pytest.raises(NotAuthenticatedError):
            next(iter(events))
        assert admin.get("guest", "k") == 1


def test_clients_reconnecting_simultaneously_after_an_election_are_served(secure):
    with secure.client() as admin:
        members.transfer_leadership(admin)
    reconnect_all(secure, 100)


def test_node_without_a_leader_stops_serving_stale_reads(secure, tmp_path, monkeypatch):
    monkeypatch.setenv("STATEHOUSE_CREDENTIALS", str(secure.directory / "certs/admin.toml"))
    node, *others = secure.nodes
    bearer = ("authorization", f"Bearer {secure.credentials()['token']}")

    def code():
        fields = {"consistency": common_pb2.CONSISTENCY_STALE, **KEY}
        response = secure.call(node, STATE_SERVICE, "Get", bearer, **fields)
        return response.code() if isinstance(response, grpc.RpcError) else None

    url, credentials = node.client_address, secure.directory / "certs/admin.toml"
    with (
        Statehouse(url, credentials=credentials) as admin,
        Statehouse(url, credentials=credentials, timeout=2) as short_timeout,
    ):
        assert admin.get_state("bob", "secret", stale=True).value is not None
        for other in others:
            other.signal(signal.SIGSTOP)
        try:
            eventually(lambda: code() is grpc.StatusCode.UNAVAILABLE)
            # The token may be newer than this node's state.
            unknown = secure.call_once(
                node, STATE_SERVICE, "Get", ("authorization", "Bearer new"), **KEY
            )
            assert unknown.code() is grpc.StatusCode.UNAVAILABLE
            stale = partial(error_message, short_timeout.get_state, "bob", "secret", stale=True)
            eventually(lambda: "no contact with a leader for" in stale())
            # An operator recovering the cluster can still get the status and a stale backup.
            assert eventually(lambda: admin.cluster.status(url)).name == node.name
            backup_command = ["backup", "create", "--node", node.name, str(tmp_path / "saved")]
            assert run(["--url", url, "--timeout", "0.5", *backup_command]) == 1
            assert not (tmp_path / "saved").exists()
            assert run(["--url", url, *backup_command, "--stale"]) == 0
        finally:
            for other in others:
                other.signal(signal.SIGCONT)
        eventually(lambda: code() is None)


@pytest.mark.slow
def test_restoring_an_old_backup_revives_revoked_tokens_and_shows_their_age(
    secure, tmp_path, monkeypatch, capsys
):
    monkeypatch.setenv("STATEHOUSE_CREDENTIALS", str(secure.directory / "certs/admin.toml"))
    token_id = secure.create_user("leaver", roles=["reader"]).split("_")[1]
    with secure.client() as admin, secure.client("leaver") as revoked:
        committed_at = next(
            user for user in admin.auth.describe().users if user.name == "leaver"
        ).committed_at
        nodes = ",".join(node.client_address for node in secure.nodes)
        assert run(["--url", nodes, "backup", str(tmp_path / "old")]) == 0
        admin.auth.revoke_token(token_id)
        with pytest.raises(NotAuthenticatedError):
            revoked.get("bob", "secret")
    with secure.restored(tmp_path / "old") as node:
        url = node.client_address
        with Statehouse(url, credentials=secure.directory / "certs/leaver.toml") as revoked:
            assert revoked.get("bob", "secret") is not None
        capsys.readouterr()
        assert run(["--url", url, "access", "show"]) == 0
        (row,) = [row for row in capsys.readouterr().out.splitlines() if "leaver" in row]
        assert token_id in row
        assert row.endswith(format_ts(committed_at))


def test_new_member_knows_all_tokens(secure):
    revoked_token = secure.create_user("agent", Grant.on("default/agent", "read", "write"))
    with secure.client() as admin:
        admin.put("agent", "k", 1)
        admin.auth.revoke_token(revoked_token.split("_")[1])
    secure.create_user("agent", roles=["reader"])
    node = secure.join()
    fields = {"namespace": "default", "agent_id": "agent", "key": "k"}
    stale = common_pb2.CONSISTENCY_STALE
    for token, code in (
        (secure.credentials("agent")["token"], None),
        (revoked_token, "UNAUTHENTICATED"),
    ):
        bearer = ("authorization", f"Bearer {token}")

        def status_name(bearer=bearer):
            response = secure.call(node, STATE_SERVICE, "Get", bearer, consistency=stale, **fields)
            name = response.code().name if isinstance(response, grpc.RpcError) else None
            assert name != "UNAVAILABLE", "the node has no leader yet"
            return [name]

        assert eventually(status_name) == [code]


def test_console_shows_only_what_the_user_may_read(secure):
    with secure.client() as admin:
        visible_ts = admin.put("bill-9", "total", 12, run_id="monday", reason="summed up")
        admin.put("bob", "diary", 2, run_id="monday", reason="hushed up")
        hidden_ts = admin.put("bob", "diary", 3, run_id="moonlight")
        secure.wait_for_all_nodes(admin)
    credentials = str(secure.directory / "certs/clerk.toml")
    url = secure.nodes[0].client_address
    with running_console(url, credentials=credentials) as address:
        browser = Browser(address)
        for path in ("/", "/agent?id=bill-9", "/run?run=monday"):
            assert "hushed" not in browser.wait_for_text("summed up", path)
        assert "moonlight" not in browser.wait_for_text("monday", "/runs")
        visible, hidden = (browser.get(f"/find?q=commit+{at}") for at in (visible_ts, hidden_ts))
        assert visible.headers["location"] == f"/agent?id=bill-9&at={visible_ts}"
        assert hidden.status == 404
        denied = browser.get("/agent?id=bob")
        assert (denied.status, "may not read default/bob" in denied.text) == (403, True)


def test_console_conversation_hides_memory_and_readers_that_the_user_may_not_read(secure):
    grants = Grant.on("desk/openai-agents/ada", "read"), Grant.on("desk/rules", "read")
    secure.create_user("support", *grants)
    with secure.client() as admin:
        for owner in ("rules", "salaries"):
            admin.with_options(namespace="desk").put(owner, "limit", 1)
        for session in ("ada", "ben"):
            with admin.begin_transaction(namespace="desk") as tx:
                for owner in ("rules", "salaries"):
                    tx.observe(owner, admin.get_state(owner, "limit", "desk"))
                message = {"role": "assistant", "content": f"hello {session}"}
                tx.write(f"openai-agents/{session}", "item/1", message)
    credentials = str(secure.directory / "certs/support.toml")
    with running_console(secure.nodes[0].client_address, credentials=credentials) as address:
        browser = Browser(address)
        page = browser.wait_for_text("hello ada", "/agent?id=openai-agents/ada&ns=desk")
        assert (page.count('class="memory"'), "salaries" in page) == (1, False)
        for path in ("/?", "/runs?", "/impact?id=rules&key=limit&"):
            page = browser.get(f"{path}ns=desk").text
            assert ("hello ada" in page, "hello ben" in page) == (True, False), page


def test_idempotency_keys_belong_to_their_user(secure):
    for user in ("eve", "bob"):
        secure.create_user(user, Grant.on(f"keyed/{user}", "write"))
    with (
        secure.client("eve", namespace="keyed") as eve,
        secure.client("bob", namespace="keyed") as bob,
        secure.client(namespace="keyed") as admin,
    ):
        eve.put("eve", "order/7", "paid", idempotency_key="order-7")
        eve.put("eve", "order/8", "paid", idempotency_key="order-8")
        pay = partial(bob.put, "bob", "order/7", "paid", idempotency_key="order-7")
        assert pay() == pay() == admin.get_state("bob", "order/7").commit_ts
        bob.transact(lambda tx: tx.put("bob", "order/8", "paid"), idempotency_key="order-8")
        assert admin.get("bob", "order/8") == "paid"


@pytest.mark.parametrize("verb", ["read", "write", "erase"])
def test_any_permission_on_an_agent_shows_who_owns_its_keys(secure, verb):
    chat, user = Ownership("chat", ["turn/*"]), f"may-{verb}"
    secure.create_user(user, Grant.on("owned/a", verb))
    with secure.client(namespace="owned") as admin, secure.client(user, namespace="owned") as other:
        admin.transact(lambda tx: tx.own("a", chat))
        assert other.ownerships.list("a") == [chat]
        assert denied(other.ownerships.list, "b").endswith("owned/b")


def test_provenance_neither_discloses_nor_probes_hidden_agents(secure):
    secure.create_user("observer", Grant.on("seen/open*", "read", "write"))
    with (
        secure.client(namespace="seen") as admin,
        secure.client("observer", namespace="seen") as observer,
    ):
        admin.put("hidden", "diagnosis", 1)
        admin.put("open", "limit", 1)
        secret, limit = admin.get_state("hidden", "diagnosis"), admin.get_state("open", "limit")
        for writer, agent in ((observer, "open-1"), (admin, "open-2"), (admin, "hidden")):
            with writer.begin_transaction() as tx:
                tx.observe("hidden", secret)
                tx.link("hidden", "diag")
                tx.observe("open", limit)
                tx.put(agent, "decision", 1)
        # The guess is dropped, so nothing shows whether it was right.
        guess = admin.explain("open-1", "decision").root
        assert ([read.key for read in guess.reads], guess.linked) == (["limit"], ())
        explanation = observer.explain("open-2", "decision")
        assert "diag" not in repr(explanation)
        assert explanation.root.linked == ()
        (event,) = observer.replay("open-2", with_reads=True)
        assert [read.key for read in event.reads] == ["limit"]
        visible = [
            reader.agent_id for reader in conversations.impact(observer, "open", "limit").readers
        ]
        assert visible == ["open-1", "open-2"]
        assert len(conversations.impact(admin, "open", "limit").readers) == 3
        assert (
            denied(conversations.impact, observer, "hidden", "diagnosis")
            == "observer read seen/hidden"
        )


@pytest.mark.parametrize("options", [(), ("--erase",)])
def test_expire_deletes_only_what_the_user_may(secure, options, monkeypatch, capsys):
    user = namespace = f"janitor{len(options)}"
    secure.create_user(
        user,
        Grant.on(f"{namespace}/own-*", "read", "write", "erase"),
        Grant.on(f"{namespace}/read-*", "read"),
    )
    monkeypatch.setattr(expire, "_cutoff", lambda *_: datetime.now(UTC))
    monkeypatch.setenv("STATEHOUSE_CREDENTIALS", str(secure.directory / f"certs/{user}.toml"))
    monkeypatch.setenv("STATEHOUSE_URL", ",".join(node.client_address for node in secure.nodes))
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", namespace)

    def run_expire(*more):
        code = run(["expire", "--idle", "1h", "--yes", "-o", "json", *options, *more])
        printed = capsys.readouterr()
        assert "hidden" not in printed.out + printed.err
        report = json.loads(printed.out)
        assert report["waiting"] == []
        spared = {thread["agent_id"]: thread["reason"] for thread in report["spared"]}
        return code, [thread["agent_id"] for thread in report["threads"]], spared

    with secure.client(namespace=namespace) as admin:
        for name in ("read-only", "own-parent", "own-idle", "hidden"):
            with admin.begin_transaction() as tx:
                tx.write(name, "message", "hello")
                conversations.tag_thread(tx, name, "custom")
        admin.fork("own-parent", "hidden-fork")
        spared = {"own-parent": "fork", "read-only": "denied"}
        assert run_expire("--dry-run") == (0, ["own-idle"], spared)
        assert run_expire("--limit", "1") == (1, ["own-idle"], spared)
        assert admin.list_agents() == ["hidden", "hidden-fork", "own-parent", "read-only"]
        assert admin.get("hidden-fork", "message") == "hello"


def test_explain_does_not_call_an_unreadable_key_deleted(secure, capsys):
    with secure.client(namespace="audit") as admin:
        cause = admin.put("payroll", "salary", "a fortune")
        with admin.begin_transaction(caused_by=cause) as tx:
            tx.put("loan", "granted", bool(tx.get("payroll", "salary")))
    secure.create_user("loan-auditor", Grant.on("audit/loan", "read"))
    options = ["--url", secure.nodes[0].client_address, "--namespace", "audit"]
    options += ["--credentials", str(secure.directory / "certs/loan-auditor.toml")]
    assert run([*options, "explain", "loan", "granted", "--full"]) == 0
    text = capsys.readouterr().out
    assert "changed hidden/hidden\n" in text
    assert "read hidden/hidden\n" in text
    assert "fortune" not in text


def test_an_admin_of_retention_who_may_not_read_is_checked_against_the_other_rules(secure):
    secure.create_user("archivist", Grant.on("archive/*", "admin"))
    with secure.client("archivist", namespace="archive") as archivist:
        archivist.retention.set(keys="audit/")
        with pytest.raises(InvalidRequestError, match="keeps for ever"):
            archivist.retention.set(agents="support/", versions=1)
        assert denied(archivist.with_options(namespace="default").retention.list)
        archivist.retention.delete(keys="audit/")
