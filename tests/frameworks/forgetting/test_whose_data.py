"""The SDK, the commands and the console agree about whose data is whose.

The truth is a marker in every text, of which the test knows the owner and the places.
"""

import json
import random
import re
from collections import defaultdict
from contextlib import suppress
from typing import NamedTuple
from uuid import UUID, uuid4

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.cli.main import run
from statehouse.forgetting import (
    ExportIncompleteError,
    ForgetIncompleteError,
    export_customer,
    forget,
    forget_many,
)
from statehouse.integrations.anthropic_memory import StatehouseMemoryTool
from statehouse.integrations.chat import Chat
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from statehouse import InvalidRequestError
from tests.fixtures import clients, consoles
from tests.frameworks.support.forget_support import (
    CONFIRMED,
    EMAIL,
    JSON,
    names,
    write_in_run,
)
from tests.helpers.console import link_in
from tests.helpers.seeds import seeds_of

A_UUID = str(UUID(int=7 << 100))
A_LONG_ID = "user_2NNEqL2nrIRdJ194ndJqAHwEfxC"
A_PADDED_ID = "user_" + "7".zfill(27)
DOORS = ("sdk", "command", "console")


browser = consoles.browser
client = clients.in_new_namespace
visit = consoles.visit


@pytest.fixture
def ctl(url, client, capsys):
    def ctl(*arguments):
        """Return the exit code, and the JSON or else the text that a command prints."""
        code = run(["--url", url, "--namespace", client.namespace, *arguments])
        out, err = capsys.readouterr()
        return code, json.loads(out) if out.startswith("{") else out + err

    return ctl


def say(client, thread, tags=(), **metadata):
    Chat(thread, client, metadata=metadata, tags=tags).append({"role": "user", "content": thread})


def remember(client, folder, text):
    StatehouseStore(client).put(tuple(folder.split("/")), "note", {"text": text})


def exported(client, file, **arguments):
    try:
        return export_customer(client, file, **arguments)
    except ExportIncompleteError as error:
        return error.report


# -- Random worlds ---------------------------------------------------------------------------------


class Person(NamedTuple):
    """A user. One with a random id is the same person in every tenant, and has none here."""

    user_id: str
    tenant: str


class World:
    def __init__(self, client, seed):
        self.client, self.random = client, random.Random(seed)
        self.owners, self.places = {}, defaultdict(set)
        """The person that each marker is about, and the threads or the memory that have it."""
        self.tenants_of = defaultdict(set)
        """The tenants of the threads in which each id occurs."""
        self.users_in, self.tenants_in, self.uses_context = defaultdict(set), defaultdict(set), {}
        self.saver, self.store = StatehouseSaver(client), StatehouseStore(client)

        self.tenant_name = "team_id" if seed % 4 == 1 else "tenant"
        """Statehouse knows the second, and the first only if a request names it."""
        namesake_id = self.random.choice(["7", "7", "u217", A_PADDED_ID])
        self.people = [Person(namesake_id, "acme"), Person(namesake_id, "globex")]
        self.people += [Person("8", "acme"), Person(A_UUID, ""), Person(A_LONG_ID, "")]
        self.staff = Person(self.random.choice(["9", str(UUID(int=9 << 100))]), "acme")
        for person in self.people:
            self.start_thread(person)
        events = [self.start_thread, self.chat, self.join, self.copy, self.order, self.staff_note]
        events += [self.clerk_opens, self.expire]
        for event in [*events, *self.random.choices(events, k=3), self.clerk]:
            event(self.random.choice(self.people))
        for person in self.people[:2]:
            self.random.choice([self.clerk_opens, self.expire])(person)

    def marker(self, owner, place):
        marker = f"marker{len(self.owners)}z"
        self.owners[marker] = owner
        self.places[marker].add(place)
        return marker

    def metadata(self, person, thread, tenant=""):
        tenant = tenant or person.tenant or self.random.choice(["acme", "globex"])
        self.users_in[thread].add(person.user_id)
        self.tenants_in[thread].add(tenant)
        for user_id in self.users_in[thread]:
            self.tenants_of[user_id] |= self.tenants_in[thread]
        return {"user_id": person.user_id, self.tenant_name: tenant}

    def invoke(self, thread, text, metadata, context, node=lambda _: None):
        graph = StateGraph(MessagesState).add_node("bot", node).add_edge(START, "bot")
        config = {"configurable": {"thread_id": thread}, "metadata": metadata}
        app = graph.compile(self.saver, store=self.store)
        app.invoke({"messages": [text]}, config, context=context, durability="exit")

    def remembering(self, person, folder=None):
        """Return a node that stores a marker about a person, by default in a folder of theirs."""
        tenant = person.tenant or self.random.choice(["acme", "globex"])
        own_folders = [("mem", tenant, person.user_id), ("notes", person.user_id)]
        folder, key = folder or self.random.choice(own_folders), f"k{len(self.owners)}"
        value = {"text": self.marker(person, "/".join([*folder, key]))}

        def node(state, store):
            store.put(folder, key, value)

        return node

    def turn(self, person, thread, folder=None, about=None):
        named, node = self.metadata(person, thread), self.remembering(about or person, folder)
        metadata, context = ({}, named) if self.uses_context[thread] else (named, None)
        self.invoke(thread, self.marker(person, thread), metadata, context, node)

    def new_thread(self):
        thread = f"t{len(self.uses_context)}"
        self.uses_context[thread] = self.tenant_name == "tenant" and self.random.random() < 0.5
        return thread

    def clerk_opens(self, person):
        """The config names the customer, and the context a clerk of theirs or of the operator."""
        thread, tenant = self.new_thread(), self.random.choice([person.tenant, "support"])
        self.uses_context[thread] = False
        context = {"user_id": "clerk", "tenant": tenant or "support"}
        if self.tenant_name == "tenant":
            metadata = {"user_id": self.metadata(person, thread, context["tenant"])["user_id"]}
        else:
            metadata = self.metadata(person, thread)
            context["tenant"] = "support"
        node = self.remembering(person)
        self.invoke(thread, self.marker(person, thread), metadata, context, node)

    def expire(self, person):
        """A memory outlasts the thread that wrote it."""
        thread = f"gone{len(self.owners)}"
        self.invoke(thread, "Hi", self.metadata(person, thread), None, self.remembering(person))
        self.client.erase(thread, everything=True, remove=True, timeout=0)

    def start_thread(self, person):
        self.turn(person, self.new_thread())

    def chat(self, person):
        name = f"c{len(self.owners)}"
        chat = Chat(name, self.client, metadata=self.metadata(person, f"chat/{name}"))
        chat.append({"role": "user", "content": self.marker(person, f"chat/{name}")})

    def join(self, person):
        self.turn(person, self.random.choice(list(self.uses_context)))

    def copy(self, person):
        source = self.random.choice(list(self.uses_context))
        thread = self.new_thread()
        self.saver.copy_thread(source, thread)
        self.uses_context[thread] = self.uses_context[source]
        self.users_in[thread] |= self.users_in[source]
        self.tenants_in[thread] |= self.tenants_in[source]
        self.turn(person, thread)

    def order(self, _):
        """A webhook stores orders whose numbers are also users' ids."""
        for number in ("7", "8"):
            key = f"k{len(self.owners)}"
            marker = self.marker(self.staff, f"orders/{number}/{key}")
            self.store.put(("orders", number), key, {"text": marker})

    def staff_note(self, patient):
        if self.staff.tenant == patient.tenant or not patient.tenant:
            folder = ("patients", patient.user_id, self.staff.user_id)
            self.turn(self.staff, self.new_thread(), folder, about=patient)

    def clerk(self, _):
        """A clerk in the context changes nothing about a thread whose user is in the config."""
        for thread, uses_context in self.uses_context.items():
            if not uses_context:
                self.invoke(thread, "a reply", {}, {"user_id": "clerk", "tenant": "support"})
                return

    def stored_markers(self):
        stored, markers = set(), list(self.owners)
        for texts in (markers[::2], markers[1::2]):  # A search takes up to 32.
            for page in self.client.find_text(texts, history=True):
                stored.update(texts[index] for match in page.matches for index in match.texts)
        return stored

    def markers_at(self, *groups):
        """Return the markers in the threads, memories and folders that some items name."""
        listed = {getattr(item, "name", item) for group in groups for item in group}
        return {
            marker
            for marker, places in self.places.items()
            if any(f"{place}/".startswith(f"{name}/") for place in places for name in listed)
        }


def markers_in(text):
    return set(re.findall(r"marker\d+z", text))


def listed_in(page):
    """Return the names that the console's preview selects, and those that it asks about."""
    fields = page.form().fields
    undecided = [name for choice in json.loads(fields["choices"]) for name in choice]
    return sorted(json.loads(fields["confirmed"])), sorted(undecided)


@pytest.mark.parametrize("seed", seeds_of("test_whose_data", fresh=12))
def test_a_copy_and_an_erasure_agree_and_spare_bystanders(client, ctl, visit, file, seed):
    world = World(client, seed)
    person, door = world.people[seed % len(world.people)], DOORS[seed % len(DOORS)]
    planted = set(world.owners)
    hers = {marker for marker in planted if world.owners[marker] == person}

    metadata = {"user_id": person.user_id}
    is_ambiguous = bool(person.tenant) and len(world.tenants_of[person.user_id]) > 1
    if is_ambiguous and world.tenant_name == "tenant":
        assert_refused_everywhere(client, ctl, visit, file, world, person.user_id)
    if is_ambiguous or (person.tenant and world.random.random() < 0.5):
        metadata[world.tenant_name] = person.tenant
    assert world.stored_markers() == planted
    folders = world.random.choice([[], [f"notes/{person.user_id}"]])
    request = {"metadata": metadata, "memories": folders}
    where = [f"{name}={value}" for name, value in metadata.items()]
    arguments = [*where, *(f"--memories={folder}" for folder in folders)]

    export = exported(client, file, **request)
    copied = markers_in(file.read_text("utf-8"))
    file.unlink()
    ctl("export-customer", *arguments, "--file", str(file))
    assert markers_in(file.read_text("utf-8")) == copied

    plan = forget(client, **request, dry_run=True)
    undecided = plan.proposed + plan.shared
    listed = tuple(sorted(item.name for item in items) for items in (plan.selected, undecided))
    _, printed = ctl("forget", *arguments, "--dry-run", "-o", "json")
    assert (names(printed, "selected"), names(printed, "proposed", "shared")) == listed
    page = visit("/forget", where=where, memories=folders)
    assert listed_in(page) == listed

    if door == "sdk":
        with suppress(ForgetIncompleteError):
            forget(client, **request, reason="request")
    elif door == "command":
        ctl("forget", *arguments, *CONFIRMED)
    else:
        page.submit()
    erased = planted - world.stored_markers()

    assert (copied - hers, erased - hers) == (set(), set())
    assert erased == world.markers_at(plan.selected)
    assert copied <= erased | world.markers_at(undecided)
    assert erased <= copied | world.markers_at(export.proposed, export.shared)
    # Only for a serial id may a note that is filed under its author be merely counted.
    counted = plan.written_by_others if person.user_id.isdecimal() else ()
    assert hers <= erased | world.markers_at(undecided, counted)
    assert hers <= copied | world.markers_at(export.proposed, export.shared, counted)


def assert_refused_everywhere(client, ctl, visit, file, world, user_id):
    tenants = ", ".join(f"tenant={tenant}" for tenant in sorted(world.tenants_of[user_id]))
    metadata = {"user_id": user_id}
    with pytest.raises(InvalidRequestError, match=f"{tenants}.*nothing was erased"):
        forget(client, metadata=metadata, reason="request")
    with pytest.raises(InvalidRequestError, match=f"{tenants}.*nothing was written"):
        export_customer(client, file, metadata=metadata)
    for command in (["forget", *CONFIRMED], ["export-customer", "--file", str(file)]):
        code, text = ctl(*command, f"user_id={user_id}")
        assert (code, tenants in text) == (1, True)
    page = visit("/forget", where=f"user_id={user_id}")
    assert (tenants in page.text, "Erase permanently" in page.text) == (True, False)
    assert not file.exists()


# -- Tenants ---------------------------------------------------------------------------------------

PADDING = {f"a{number}": "x" for number in range(40)}


@pytest.mark.parametrize(
    ("first", "second", "named", "is_refused"),
    [
        ({"orgId": "a"}, {"orgId": "b"}, {}, True),
        ({"tenant": "a"}, {"tenant_id": "b"}, {}, True),
        (PADDING | {"tenant": "a"}, PADDING | {"tenant": "b"}, {}, True),
        ({"tenant": "a", "plan": "pro"}, {"tenant": "b"}, {"plan": "pro"}, True),
        ({"org": "a", "workspace": "w"}, {"org": "b", "workspace": "w"}, {"workspace": "w"}, True),
        ({"org": "a", "workspace": "v"}, {"org": "a", "workspace": "w"}, {"org": "a"}, False),
        ({"workspace": "/a"}, {"workspace": "/b"}, {}, True),
        ({"tenant": "a"}, {"tenant_id": "a"}, {}, False),
        ({"tenant": "a"}, {}, {}, False),
    ],
)
def test_what_counts_as_several_tenants(client, first, second, named, is_refused):
    say(client, "first", user_id="7", **first)
    say(client, "second", user_id="7", **second)
    say(client, "next", user_id="8")
    requests = [{"metadata": {"user_id": "7"} | named}, {"metadata": {"user_id": "8"}}]
    result, following = forget_many(client, requests, dry_run=True)
    assert len(following.selected) == 1
    if is_refused:
        assert "used in several tenants" in str(result)
    else:
        assert len(result.selected) == 2


def test_the_console_shows_the_tenant_and_has_a_field_for_it(client, visit):
    say(client, "acme", user_id="7", tenant="acme")
    assert "has threads with tenant=acme" in visit("/forget", where="user_id=7").text
    say(client, "globex", user_id="7", tenant="globex")
    refused = visit("/forget", where="user_id=7")
    assert re.findall('<option value="(tenant=.*?)"', refused.html) == [
        "tenant=acme",
        "tenant=globex",
    ]
    page = visit("/forget", where=["user_id=7", "tenant=globex"])
    assert re.search(r'Tenant <input name="select-tenant-0" value="tenant=globex"', page.html)
    assert listed_in(page) == (["chat/globex"], [])


# -- Folders ---------------------------------------------------------------------------------------


def test_a_number_in_a_name_is_no_evidence(client, file):
    write_in_run(client, "t", ("memories", "7"), "own-run", key="first", user_id="7")
    client.erase("t", everything=True, remove=True, timeout=0)  # As when it has expired.
    say(client, "later", user_id="7")
    for folder, text in (("memories/7/web", "own-route"), ("orders/7", "foreign")):
        remember(client, folder, text)
    (order,) = exported(client, file, metadata={"user_id": "7"}).proposed
    copy = file.read_text("utf-8")
    assert [text in copy for text in ("own-run", "own-route", "foreign")] == [True, True, False]
    assert (order.name, "may mean something else" in order.why) == ("orders/7/note", True)
    assert order in forget(client, metadata={"user_id": "7"}, dry_run=True).proposed


def expire_after_writing(client, folder, user_id):
    """Leave a memory that records a user and no tenant, as 0.16.0 did in any tenant."""
    write_in_run(client, "expired", folder, "old-text", key="old", user_id=user_id)
    client.erase("expired", everything=True, remove=True, timeout=0)


@pytest.mark.parametrize(
    ("folder", "is_copied"),
    [
        (("notes", "7"), False),
        (("notes", "ada"), False),
        (("globex", "7"), False),
        (("acme", "7"), True),
        (("notes", A_UUID), True),
    ],
)
def test_a_memory_that_outlasts_its_thread_may_be_another_tenants(client, file, folder, is_copied):
    user = {"user_id": folder[1]}
    expire_after_writing(client, folder, **user)
    write_in_run(client, "own", ("notes", folder[1]), "own-text", **user, tenant="acme")
    report = exported(client, file, metadata=user)
    copy = file.read_text("utf-8")
    assert ("own-text" in copy, "old-text" in copy) == (True, is_copied)
    doubts = [item.why.endswith("may be in another tenant") for item in report.proposed]
    assert doubts == ([] if is_copied else [True])


def test_naming_a_folder_does_not_take_what_a_known_namesake_may_have_written(client, file):
    acme, globex = ({"user_id": "7", "tenant": tenant} for tenant in ("acme", "globex"))
    request = {"metadata": acme, "memories": ["notes/7"]}
    expire_after_writing(client, ("notes", "7"), "7")
    write_in_run(client, "own", ("notes", "7"), "own-text", **acme)
    assert forget(client, **request, dry_run=True).proposed == ()  # Ids may be unique.

    say(client, "namesake", **globex)
    assert [item.name for item in exported(client, file, **request).proposed] == ["notes/7/old"]
    assert re.findall("(own|old)-text", file.read_text("utf-8")) == ["own"]
    with pytest.raises(ForgetIncompleteError, match="undecided"):
        forget(client, **request, reason="request", erase=["notes/7"])
    forget(client, **request, reason="request", erase=["notes/7"], keep=["notes/7/old"])
    assert [item.key for item in StatehouseStore(client).search(("notes",))] == ["old"]


def test_a_namesakes_memory_in_the_customers_folder_has_a_decision_of_its_own(client, visit):
    for tenant in ("acme", "globex"):
        write_in_run(client, tenant, ("notes", "7"), "text", tenant[0], user_id="7", tenant=tenant)
    page = visit("/forget", where=["user_id=7", "tenant=acme"])
    choices = json.loads(page.form().fields["choices"])
    assert sorted(map(list, choices)) == [["notes/7/a"], ["notes/7/g"]]
    acme = {"user_id": "7", "tenant": "acme"}
    with pytest.raises(ForgetIncompleteError, match="undecided"):
        forget(client, metadata=acme, erase=["notes/7"], reason="request")
    assert [item.key for item in StatehouseStore(client).search(("notes",))] == ["g"]


def test_a_thread_that_the_request_has_erased_leaves_no_doubt_about_its_tenant(client):
    acme = {"user_id": "7", "tenant": "acme"}
    write_in_run(client, "own", ("notes", "7"), "text", **acme)
    say(client, "namesake", user_id="7", tenant="globex")
    with pytest.raises(ForgetIncompleteError) as raised:
        forget(client, metadata=acme, reason="request")
    assert [item.why for item in raised.value.report.proposed] == ["its name has the customer's id"]
    forget(client, metadata=acme, memories=["notes/7"], reason="request")
    assert StatehouseStore(client).search(("notes",)) == []


def test_the_default_memory_files_of_an_earlier_release_are_counted(client, file):
    client.put("memory", "/memories/0a1b", {"path": "/memories/a.md", "text": "text"})
    ada = {"metadata": {"user_id": "ada"}}
    assert exported(client, file, **ada).gaps == {"no-user": ("memory",)}
    client.set_attributes("memory", {"user_id": "bob"})
    assert export_customer(client, file, **ada).gaps == {}


def test_an_earlier_releases_files_are_counted_in_any_agent(client, file):
    """Up to 0.16.0, the tool gave its agent only the attributes in `metadata=`."""
    ada, key = {"metadata": {"user_id": "ada"}}, f"/memories/{uuid4().hex}"
    value = {"path": "/memories/a.md", "text": "text"}
    client.put("before-the-index", key, value)
    assert exported(client, file, **ada).gaps == {"no-user": ("before-the-index",)}
    file.unlink()

    for agent_id in ("bobs", "deleted", "erased", "plan"):
        client.put(agent_id, key, value)
    client.put("large", key, value | {"text": "x" * 2**21})
    client.put("own-key", "/memories/a.md", value)
    client.put("own-value", key, {"text": "text"})
    client.set_attributes("bobs", {"user_id": "bob"})
    client.set_attributes("plan", {"plan": "pro"})
    client.delete("deleted", key)
    client.erase("erased", everything=True, timeout=0)
    counted = ("before-the-index", "deleted", "large", "plan")
    assert exported(client, file, **ada).gaps == {"no-user": counted}


def test_memory_files_without_a_user_are_counted(client, file):
    for agent_id, metadata in (("anyones", None), ("bobs", {"user_id": "bob"})):
        tool = StatehouseMemoryTool(client, agent_id, metadata=metadata)
        tool.call({"command": "create", "path": "/memories/a.md", "file_text": "text"})
    ada = {"metadata": {"user_id": "ada"}}
    with pytest.raises(ForgetIncompleteError, match="memory files have no user"):
        forget(client, **ada, reason="request")
    assert exported(client, file, **ada).gaps == {"no-user": ("anyones",)}
    forget(client, **ada, reason="request", accept={"no-user": 1})
    assert client.list_keys("anyones")


def test_more_users_than_fit_in_the_attributes_share_one_memory(client):
    users = [f"u{number}" for number in range(40)]
    for user in users:
        tool = StatehouseMemoryTool(client, "team", metadata={"user_id": user, "plan": "pro"})
        tool.call({"command": "create", "path": f"/memories/{user}.md", "file_text": user})
    assert len(client.list_keys("team")) == len(users)
    (gone, *_) = set(users) - set(client.get_attributes("team")["user_id"])
    for user in (users[0], gone, users[-1]):
        with pytest.raises(ForgetIncompleteError) as failure:
            forget(client, metadata={"user_id": user}, reason="request")
        assert [item.name for item in failure.value.report.shared] == ["team"]
    forget(client, metadata={"user_id": "stranger"}, reason="request")
    assert len(client.list_keys("team")) == len(users)


# -- The whole customer ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("narrowing", "left"),
    [
        (["--tag=web"], 1),
        (["--framework=langgraph"], 1),
        (["plan=pro"], None),
        (["--since=1h ago"], 0),
        ([], None),
    ],
)
def test_a_narrowed_request_succeeds_but_is_not_complete(client, ctl, narrowing, left):
    lou = {"user_id": "7", "tenant": "acme"}
    say(client, "chat", ["web"], **lou, plan="free")
    write_in_run(client, "graph", ("memories", "7"), "text", **lou, plan="pro")
    say(client, "namesake", user_id="7", tenant="globex")
    command = ["forget", "tenant=acme", "user_id=7", *narrowing, "--keep=memories/7"]
    _, preview = ctl(*command, "--dry-run")
    assert re.findall(r"leaves (\d+) other", preview) == ([] if left is None else [str(left)])
    code, report = ctl(*command, "--check", EMAIL, *JSON)
    assert (code, report["is_complete"], report["threads_left"]) == (0, left is None, left or 0)


def test_a_repeat_succeeds_for_a_user_who_had_only_memories_and_has_a_namesake(client):
    lou = {"user_id": "7", "tenant": "acme"}
    write_in_run(client, "expired", ("memories", "acme", "7"), "text", **lou)
    client.erase("expired", everything=True, reason="expired")
    say(client, "namesake", user_id="7", tenant="globex")
    request = {"memories": ["memories/acme/7"], "check": [EMAIL], "reason": "request"}
    for _ in range(2):
        assert forget(client, metadata=lou, **request).is_complete
    with pytest.raises(ForgetIncompleteError, match="no thread matches"):
        forget(client, metadata=lou | {"tenant": "globx"}, check=[EMAIL], reason="request")


def test_a_tag_narrows_only_beside_metadata(client, file):
    for thread, tag in (("a", "web"), ("b", "customer-7")):
        say(client, thread, [tag], user_id="lou")
    narrowed = {"metadata": {"user_id": "lou"}, "tags": ["web"]}
    assert export_customer(client, file, **narrowed).threads_left == 1
    report = forget(client, **narrowed, check=[EMAIL], reason="request")
    assert (report.is_complete, report.threads_left) == (False, 1)
    assert forget(client, tags=["customer-7"], check=[EMAIL], reason="request").is_complete


def test_the_console_is_complete_only_for_the_whole_customer(client, visit):
    for thread, plan in (("a", "free"), ("b", "pro"), ("c", "pro")):
        say(client, thread, [thread], user_id=A_LONG_ID, plan=plan)
    listing = visit("/threads", where=[f"user_id={A_LONG_ID}", "plan=pro"], tag="b", since="1h ago")
    page = visit(link_in(listing.html, "Forget"))
    assert listed_in(page) == (["chat/b", "chat/c"], [])
    result = page.submit(checks=EMAIL, preview="1").submit().text
    assert ("Complete" in result, "leaves 1 other thread" in result) == (False, True)
    whole = visit(link_in(page.html, "Select them too")).submit(checks=EMAIL, preview="1")
    assert "Complete" in whole.submit().text
    assert client.list_agents() == []


# -- The preview that is confirmed -----------------------------------------------------------------


def test_the_confirmed_preview_names_other_writers_and_remaining_texts(client, ctl, visit):
    for user_id in ("user-10", "user-1"):
        write_in_run(client, user_id, ("faq",), "text", user_id=user_id)
    client.erase("user-10", everything=True, remove=True, timeout=0)
    client.put("newsletter", f"subscribers/{EMAIL}", True)
    page = visit("/forget", where="user_id=user-1").submit(pick="erase", checks=EMAIL, preview="1")
    assert "faq/note" in listed_in(page)[0]
    _, printed = ctl("forget", "user_id=user-1", "--erase=faq/note", "--check", EMAIL, "--dry-run")
    for text in (page.text, printed):
        assert "also has versions of user_id=user-10" in text
        assert re.search("would remain.* newsletter", text)
