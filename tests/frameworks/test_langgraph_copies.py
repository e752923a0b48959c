"""An erasure in a thread leaves its copies whole. races/copies.py has the crashes and races."""

import json
import logging
import re
import subprocess
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from uuid import uuid4

import pytest
from langchain_core.messages import HumanMessage
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt
from statehouse._session.session import Session
from statehouse._shared.erasure_export import AFTER_REWRITE
from statehouse.conversations.model import THREAD_DELETED
from statehouse.errors import IncompleteDeletionError
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.models import Grant
from statehouse.models.events import ErasureChange
from statehouse.testing import LocalCluster

from statehouse import StaleOwnerError, Statehouse, conversations, forgetting
from tests.frameworks.conversation_data import ReversingCipher
from tests.frameworks.langgraph_support import chat, two_steps, with_deltas
from tests.frameworks.model_requests_support import bot, recorded, texts_of
from tests.helpers.daemon import DAEMON
from tests.helpers.embedded import SharedDirectory
from tests.helpers.markers import contains_marker, random_letters
from tests.helpers.shell import Shell

pytestmark = pytest.mark.extended

ERASURES = {
    "delete_thread": lambda saver: saver.delete_thread("t"),
    "prune": lambda saver: saver.prune(["t"]),
    "rollback": lambda saver: saver.delete_for_runs(["secret"]),
}
each_erasure = pytest.mark.parametrize("erase", ERASURES.values(), ids=ERASURES)


@pytest.fixture
def client(url):
    with Statehouse(url, f"test-{uuid4()}") as client:
        yield client


@pytest.fixture
def saver(client):
    return StatehouseSaver(client, erase_on_delete=True)


def config_of(thread, **metadata):
    return {"configurable": {"thread_id": thread}, "metadata": metadata}


def say(app, thread, text, **metadata):
    """Take a turn, in a run that is named after its text."""
    values = {"log": [text], "messages": [HumanMessage(text, id=text)]}
    return app.invoke(values, config_of(thread, run_id=text, **metadata), durability="sync")


def history(client, thread):
    return list(StatehouseSaver(client, cache_bytes=0).list(config_of(thread)))


def holders(client, text):
    pages = client.find_text(text, history=True, commits=False)
    return {match.agent_id for page in pages for match in page.matches}


def last_commit(client, thread):
    return max(row.commit_ts for row in client.scan_prefix(thread, ""))


@pytest.fixture
def app(saver):
    """The thread "t" was copied to "copy", and then had the turn "secret"."""
    app = chat(saver)
    say(app, "t", "shared")
    saver.copy_thread("t", "copy")
    say(app, "t", "secret")
    return app


@each_erasure
@pytest.mark.parametrize("make", [two_steps, with_deltas, chat])
def test_copies_keep_their_history_and_go_on(client, saver, caplog, make, erase):
    app = make(saver)
    say(app, "t", "shared")
    saver.copy_thread("t", "copy")
    say(app, "copy", "only in the copy")
    saver.copy_thread("copy", "second")
    say(app, "t", "secret")
    before = {name: list(app.get_state_history(config_of(name))) for name in ("copy", "second")}

    with caplog.at_level(logging.WARNING, "statehouse"):
        erase(saver)

    assert "in thread 't' leaves its copies" in caplog.text
    assert "'copy', 'second'" in caplog.text
    reader = make(StatehouseSaver(client, cache_bytes=0))
    for name, states in before.items():
        assert list(reader.get_state_history(config_of(name))) == states
        assert "only in the copy" in repr(say(app, name, f"later in {name}"))
    if erase is not ERASURES["prune"]:
        assert not holders(client, "secret")


def test_a_copy_keeps_its_attributes_its_place_in_the_list_and_its_question(client, saver):
    builder = StateGraph(MessagesState).add_node("ask", lambda _: interrupt("Sure?") and None)
    app = builder.add_edge(START, "ask").compile(saver)
    app.invoke({"messages": ["Refund me"]}, config_of("t", user_id="ada"))
    saver.copy_thread("t", "copy")
    with client.begin_transaction() as tx:
        tx.update_attributes("copy", set={"folder": "drafts"}, sort_key=1)

    def shown():
        (thread,) = [each for each in conversations.find_threads(client) if each.agent_id == "copy"]
        conversation = conversations.read(client, "copy")
        texts = [message.text for message in conversation.messages]
        interrupts = app.get_state(config_of("copy")).interrupts
        assert thread.last_activity < deleted_at
        return thread.status, texts, interrupts, client.get_attributes("copy")

    deleted_at = datetime.now(UTC)
    before = shown()
    saver.delete_thread("t")
    assert shown() == before
    assert before[0] == "waiting"
    assert "__interrupt__" not in app.invoke(Command(resume=True), config_of("copy"))


def test_an_erasing_rollback_asks_again_in_its_own_thread_only(client, saver):
    def ask(_state):
        return {"messages": [interrupt("Amount?"), interrupt("Account?")]}

    def answer(thread, text):
        return app.invoke(Command(resume=text), config_of(thread, run_id=text))

    def questions(thread):
        return [each.value for each in app.get_state(config_of(thread)).interrupts]

    app = StateGraph(MessagesState).add_node(ask).add_edge(START, "ask").compile(saver)
    app.invoke({"messages": ["Refund me"]}, config_of("t"))
    saver.copy_thread("t", "early")
    answer("t", "walrus")
    saver.copy_thread("t", "late")

    saver.delete_for_runs(["walrus"])
    assert questions("t") == questions("early") == ["Amount?"]
    assert holders(client, "walrus") == {"late"}
    assert answer("late", "mine")["messages"][1].text == "walrus"

    saver.delete_for_runs(["mine"])
    assert questions("late") == ["Account?"]


def test_a_copy_is_detached_only_once(client, saver, app):
    saver.prune(["t"])
    saver.prune(["copy"])
    saver.copy_thread("copy", "second")
    before = [last_commit(client, name) for name in ("copy", "second")]
    say(app, "t", "later")
    saver.delete_for_runs(["later"])
    saver.delete_thread("t")
    assert [last_commit(client, name) for name in ("copy", "second")] == before

    # It still reads the values of the thread that it was copied from.
    expected = history(client, "second")
    saver.delete_thread("copy")
    assert history(client, "second") == expected != []


def test_deleting_a_thread_together_with_its_copy_logs_no_warning(client, saver, app, caplog):
    saver.prune(["t", "copy"], strategy="delete")
    assert not holders(client, "shared")
    assert "copies" not in caplog.text


@each_erasure
def test_a_claimed_copy_prevents_the_erasure_until_it_is_released(client, saver, app, erase):
    expected = history(client, "copy")
    with client.claim("copy"):
        error = r"deleted, but nothing was erased: its copy 'copy' .* repeat the call"
        with pytest.raises(IncompleteDeletionError, match=error) as caught:
            erase(saver)
    assert isinstance(caught.value.__cause__, StaleOwnerError)
    assert not any(op.erased for event in client.replay() for op in event.operations)
    erase(saver)
    assert any(op.erased for event in client.replay("t") for op in event.operations)
    assert history(client, "copy") == expected


def test_a_saver_that_cannot_decrypt_a_copy_says_that_nothing_was_erased(client, saver):
    serde = EncryptedSerializer(ReversingCipher())
    encrypting = StatehouseSaver(client, serde=serde, erase_on_delete=True)
    app = with_deltas(encrypting)
    say(app, "t", "shared")
    saver.copy_thread("t", "copy")
    expected = app.get_state(config_of("copy"))
    with pytest.raises(IncompleteDeletionError, match=r"deleted, but nothing was erased.*`serde`"):
        saver.delete_thread("t")
    reader = with_deltas(StatehouseSaver(client, serde=serde, cache_bytes=0))
    assert reader.get_state(config_of("copy")) == expected
    encrypting.delete_thread("t")
    assert reader.get_state(config_of("copy")) == expected


def test_the_holder_of_the_claim_on_a_copy_may_erase_its_original(client, saver, app):
    expected = history(client, "copy")
    with saver.claim("copy") as holder:
        holder.delete_thread("t")
    assert history(client, "copy") == expected


def test_copies_with_reused_ids_are_told_from_unrelated_threads(client, saver, app, caplog):
    plain = StatehouseSaver(client)
    say(app, "second", "an earlier thread")
    plain.delete_thread("second")
    plain.copy_thread("copy", "second")
    plain.delete_thread("copy")
    say(app, "copy", "an unrelated thread")
    expected, unrelated_at = history(client, "second"), last_commit(client, "copy")
    saver.delete_thread("t")
    assert history(client, "second") == expected
    assert last_commit(client, "copy") == unrelated_at
    assert "were made: 'second'. " in caplog.text


def test_a_copy_of_a_copy_starts_again_if_the_erasure_overtakes_it(client, saver, app, monkeypatch):
    unary = Session.unary

    def overtaken(session, name, *arguments, **options):
        if name == "Commit":
            monkeypatch.setattr(Session, "unary", unary)
            saver.delete_thread("t")
        return unary(session, name, *arguments, **options)

    monkeypatch.setattr(Session, "unary", overtaken)
    saver.copy_thread("copy", "second")
    assert app.get_state(config_of("second")).values == app.get_state(config_of("copy")).values


def test_nothing_is_erased_if_the_copies_are_too_many_to_list(client, saver, app, monkeypatch):
    async def truncated(*_arguments):
        return [], True

    monkeypatch.setattr("statehouse.integrations.langgraph._saver.copies.live_forks", truncated)
    with pytest.raises(IncompleteDeletionError, match="too many copies"):
        saver.delete_thread("t")
    assert history(client, "copy")


# -- Forgetting


@pytest.mark.parametrize("is_known_when_copied", [True, False])
def test_forget_erases_a_detached_copy_and_its_requests(client, is_known_when_copied):
    saver = StatehouseSaver(client, erase_on_delete=True, record_requests=True)
    app, user = bot(saver), {"user_id": "ada"} if is_known_when_copied else {}
    app.invoke({"messages": ["walrus one"]}, config_of("t", **user))
    saver.copy_thread("t", "copy")
    app.invoke({"messages": ["walrus two"]}, config_of("copy"))
    saver.prune(["t"])
    app.invoke({"messages": ["I am Ada"]}, config_of("t", user_id="ada"))
    saver.delete_thread("t")
    app.invoke({"messages": ["walrus three"]}, config_of("copy"))
    assert "walrus one" in texts_of(recorded(client, "copy")[-1])
    assert holders(client, "walrus") == {"copy"}

    forgetting.forget(client, metadata={"user_id": "ada"}, reason="request")
    assert not holders(client, "walrus")


# -- Disks, backups and permissions


def test_erasing_a_thread_and_then_its_copies_leaves_nothing_on_the_disk(tmp_path):
    markers = {
        name: random_letters() for name in ("shared", "t", "copy", "second", "user", "other")
    }

    def on_disk():
        # This waits until the node has cleared its disk of all earlier erasures too.
        client.put("canary", "key", 1)
        assert not client.erase("canary", key="key").waiting
        data = b""
        for path in filter(Path.is_file, tmp_path.rglob("*")):
            with suppress(FileNotFoundError):
                data += path.read_bytes()
        return {name for name, marker in markers.items() if contains_marker(data, marker)}

    with LocalCluster(tmp_path, nodes=1) as cluster, cluster.client() as client:
        saver = StatehouseSaver(client, erase_on_delete=True, record_requests=True)

        def turn(thread, name):
            user = "bob" if thread == "other" else markers["user"]
            bot(saver).invoke({"messages": [markers[name]]}, config_of(thread, user_id=user))

        turn("other", "other")
        turn("t", "shared")
        saver.copy_thread("t", "copy")
        turn("t", "t")
        turn("copy", "copy")
        saver.copy_thread("copy", "second")
        turn("second", "second")
        assert on_disk() == set(markers)
        saver.delete_thread("t")
        assert on_disk() == set(markers) - {"t"}
        saver.delete_thread("copy")
        saver.delete_thread("second")
        assert on_disk() == {"other"}


def test_a_restore_is_told_that_an_earlier_backup_needs_the_values(client, saver, app):
    def reasons_of_erasures(thread):
        return {
            event.metadata.reason
            for event in client.replay()
            for operation in event.operations
            if operation.agent_id == thread and isinstance(operation.system_change, ErasureChange)
        }

    saver.delete_thread("t")
    saver.delete_thread("copy")
    assert reasons_of_erasures("t") == {AFTER_REWRITE}
    assert reasons_of_erasures("copy") == {THREAD_DELETED}


def test_a_restore_names_each_deleted_thread_that_it_brings_back(tmp_path):
    live, restored = tmp_path / "live", tmp_path / "restored"
    backup, log = str(tmp_path / "backup"), tmp_path / "erasures.jsonl"
    with Statehouse(live) as client:
        saver, shell = StatehouseSaver(client, erase_on_delete=True), Shell(SharedDirectory(live))
        for user in ("ada", "bob", "cy"):
            say(chat(saver), user, f"{user}'s secret", user_id=user)
            saver.copy_thread(user, f"{user}-copy")
        shell.output("backup", backup)
        saver.prune(["ada", "bob"], strategy="delete")
        saver.prune(["cy"])
        for user in ("ada", "cy"):
            forgetting.forget(client, metadata={"user_id": user}, reason="request")
        shell.output("erasures", str(log))

    restore = [*DAEMON, "restore", backup, "--erased", log, "--data", restored]
    warning = subprocess.run(restore, check=True, capture_output=True, text=True).stderr
    assert "delete_thread" in warning
    assert re.findall(r"^  default/(.*)", warning, re.MULTILINE) == ["ada", "bob"]
    # The guide tells a deletion from a prune like this.
    deleted = {
        erasure["agent"]
        for line in log.read_text().splitlines()
        for erasure in json.loads(line).get("erasures", ())
        if erasure["reason"] == AFTER_REWRITE
        and erasure["covers_commit_ts"] == erasure["commit_ts"] - 1
    }
    assert deleted == {"ada", "bob"}

    with Statehouse(restored) as client:
        saver = StatehouseSaver(client, erase_on_delete=True)
        saver.prune(["ada", "bob"], strategy="delete")
        assert holders(client, "secret") == {"bob-copy"}
        assert "bob's secret" in repr(say(chat(saver), "bob-copy", "later"))


def test_a_backup_between_a_deletion_and_its_erasure_keeps_the_copies(tmp_path):
    live, restored = tmp_path / "live", tmp_path / "restored"
    backup, log = str(tmp_path / "backup"), str(tmp_path / "erasures.jsonl")
    with Statehouse(live) as client:
        saver, shell = StatehouseSaver(client, erase_on_delete=True), Shell(SharedDirectory(live))
        for thread in ("attached", "detached"):
            say(chat(saver), thread, f"the secret of {thread}")
            saver.copy_thread(thread, f"{thread}-copy")
        saver.copy_thread("attached-copy", "grandchild")
        saver.prune(["detached"])
        StatehouseSaver(client).prune(["attached", "attached-copy", "detached"], strategy="delete")
        shell.output("backup", backup)
        saver.prune(["attached", "detached"], strategy="delete")
        shell.output("erasures", log)
        expected = {copy: history(client, copy) for copy in ("grandchild", "detached-copy")}

    restore = [*DAEMON, "restore", backup, "--erased", log, "--data", restored]
    warning = subprocess.run(restore, check=True, capture_output=True, text=True).stderr
    assert re.findall(r"^  default/(.*)", warning, re.MULTILINE) == ["attached"]
    with Statehouse(restored) as client:
        assert holders(client, "secret of detached") == {"detached-copy"}
        StatehouseSaver(client, erase_on_delete=True).delete_thread("attached")
        assert "attached" not in holders(client, "secret")
        assert {copy: history(client, copy) for copy in expected} == expected


def test_a_copy_that_the_caller_may_not_write_prevents_the_erasure(secure_cluster):
    namespace = uuid4().hex
    grants = Grant(["read"], namespace), Grant(["write", "erase"], namespace, "t")
    token = secure_cluster.create_user(f"limited-{namespace}", *grants)
    with (
        secure_cluster.client(namespace=namespace) as admin,
        secure_cluster.client(namespace=namespace, token=token) as limited,
    ):
        saver = StatehouseSaver(admin, erase_on_delete=True)
        say(chat(saver), "t", "shared")
        saver.copy_thread("t", "the first copy")
        saver.copy_thread("the first copy", "copy")
        expected = history(admin, "copy")
        with pytest.raises(IncompleteDeletionError, match="'t' was deleted, but nothing was er"):
            StatehouseSaver(limited, erase_on_delete=True).delete_thread("t")
        assert history(admin, "copy") == expected
        saver.delete_thread("t")
        assert "t" not in holders(admin, "shared")
        assert history(admin, "copy") == expected
