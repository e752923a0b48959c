"""Every GET route, visited by limited users, beyond its limits, and along its links.

`ROWS` has a row for each route, and a route without a row fails. test_console_forms.py does the
same for POST. A row's limits are the lengths of its pages, which are lowered here. The limits
within one commit, step or thread's heading are tested at their real values, in
test_console_thread_limits.py and tests/integration/console/test_console_limits.py.
"""

import re
from collections import deque
from dataclasses import dataclass, field
from urllib.request import Request, urlopen

import pytest
from statehouse.console import app
from statehouse.models import Grant

from tests.frameworks.console.console_route_support import (
    ELSEWHERE,
    LIMIT,
    NAMESPACE,
    PREFIXES,
    PRIVATE,
    Link,
    Visitor,
    links_in,
    main_of,
    numbered,
    write_data,
)
from tests.helpers.console import Browser, running_console, submit, text_of
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import TIMEOUT_S, eventually


@dataclass(frozen=True)
class Limit:
    """A constant of the console, and a query that has more items than its lowered value allows."""

    constant: str
    query: str
    items: list[str]
    link: str = "Older"
    """A pattern for the label of the link to the rest."""
    value: int = LIMIT


@dataclass(frozen=True)
class Row:
    """How to visit a route. A query may have the fields of `write_data`, and `{trace}`.

    Attributes:
        shows: Queries, each with a text of its response.
        unknown: Queries that name something that never existed, and get the status 404.
        explained: Such queries of a list, a form or a page that waits for the first commit, each
            with the text that says so.
        limits: The lists that it cuts.
        filter: The parameters that its links to itself must keep.
    """

    shows: dict[str, str]
    unknown: tuple[str, ...] = ()
    explained: dict[str, str] = field(default_factory=dict)
    limits: tuple[Limit, ...] = ()
    filter: tuple[str, ...] = ()


CHATS, STOPS, FACTS = numbered("case-chat"), numbered("case-stop"), numbered("fact")
LINES, TURNS, PARTS = numbered("line"), numbered("kettle-turn"), numbered("case-job/part")
GONE, FOLDERS, BOOKED = numbered("case-gone"), numbered("factory"), numbered("booked-line")
LEDGER, TOTAL = "id=case-ledger", "id=case-ledger&key=total"
FACT = "id=store/kb&key=faq/:fact0"
STEP = "id=case-chat0&at={step_at}&step={step}"
ADA = "where=user_id%3Dada&tag=web"

ROWS = {
    "/": Row({"": "case-stop2"}),
    "/threads": Row(
        {ADA: "case-stop2", "q=kettle": "case-chat0", f"q=kettle&{ADA}": "case-chat0"},
        explained={"where=user_id%3Dtypo": "No thread matches"},
        limits=(
            Limit("pages.threads.THREADS_PER_PAGE", f"status=waiting&{ADA}", STOPS),
            Limit("pages.text_search.THREADS_SHOWN", f"q=leaks&{ADA}", CHATS, "Search older.*"),
            Limit("pages.text_search.MEMORIES_SHOWN", "q=euros", FACTS, "and more memories"),
            Limit(
                "totals.COUNTED_MAX", f"status=waiting&{ADA}", [f"{LIMIT + 1} threads"], "Count all"
            ),
        ),
        filter=("where", "tag", "q"),
    ),
    "/inbox": Row(
        {"": "Approve a refund?", ADA: "Approve a refund?"},
        limits=(Limit("pages.threads.STOPS_PER_PAGE", ADA, STOPS),),
        filter=("where", "tag"),
    ),
    "/agents": Row(
        {"": "case-", "prefix=case-job/": PARTS[-1]},
        explained={"prefix=case-typo": "No agent's name starts with"},
        limits=(Limit("pages.agents.ROWS_PER_PAGE", "prefix=case-job/", PARTS),),
        filter=("prefix",),
    ),
    "/removed": Row(
        {"": "case-gone0", "prefix=case-gone": "case-gone0"},
        explained={"prefix=case-typo": "No removed agents"},
        limits=(Limit("pages.removed.ROWS_PER_PAGE", "prefix=case-g", GONE, "Next"),),
        filter=("prefix",),
    ),
    "/memories": Row(
        {"": "kb", "in=kb/faq&prefix=fact": "90 euros"},
        explained={"in=kb/typo": "has no memories"},
        limits=(
            Limit(
                "pages.memories.ROWS_PER_PAGE",
                "in=kb/faq&prefix=fact",
                FACTS + FOLDERS,
                "Next page",
            ),
        ),
        filter=("in", "prefix"),
    ),
    "/runs": Row(
        {"prefix=imp": "import", "prefix=case-chat": TURNS[-1], "id=case-chat0": TURNS[-1]},
        unknown=("id=case-typo",),
        limits=(
            Limit("queries.RUNS_PER_PAGE", "prefix=job", numbered("job")),
            Limit("pages.run_list.AGENTS_PER_PAGE", "prefix=case-stop", STOPS),
            Limit(
                "pages.run_list.STEPS_PER_CONVERSATION",
                "prefix=case-chat0",
                TURNS,
                "case-chat0|Older",
            ),
            Limit("pages.run_list.STEPS_PER_THREAD_PAGE", "id=case-chat0", TURNS),
        ),
        filter=("prefix", "id"),
    ),
    "/run": Row(
        {"run=import": "summed"},
        unknown=("run=typo",),
        limits=(
            Limit(
                "pages.runs.EVENTS_MAX",
                "run=import",
                numbered("imported-job"),
                "and earlier commits",
            ),
        ),
        filter=("run",),
    ),
    "/agent": Row(
        {f"{LEDGER}&at={{past}}": "summed", STEP: "Given to the model", "id=case-stop0": "Approve"},
        explained={"id=case-typo": "has no commits"},
        limits=(
            Limit(
                "queries.LOG_CONTEXT_EVENTS", LEDGER, ["opened", *BOOKED], "and .* earlier commits?"
            ),
            # This counts checkpoints, of which a turn has three.
            Limit("transcript.STEPS_PER_PAGE", "id=case-chat0", TURNS, "Earlier messages", 3),
        ),
    ),
    "/selection": Row(
        {f"{LEDGER}&at={{past}}": "summed", STEP: "Given to the model"},
        explained={"id=case-typo": "no commits"},
    ),
    "/key": Row(
        {f"{TOTAL}&at={{past}}": "summed", FACT: "90 euros"},
        explained={f"{LEDGER}&key=typo": "no versions", "id=case-typo&key=k": "no versions"},
        limits=(
            Limit("pages.key.VERSIONS_MAX", TOTAL, ["v1", "v2", "v3"], "and earlier versions"),
        ),
    ),
    "/value": Row({TOTAL: "sum"}, unknown=(f"{LEDGER}&key=typo", f"{TOTAL}&version=99")),
    "/request": Row(
        {STEP: "My kettle leaks"},
        unknown=(f"{STEP}&call=9", "id=case-typo&at={step_at}&step={step}"),
    ),
    "/impact": Row(
        {FACT: "case-chat1"},
        unknown=(f"{LEDGER}&key=typo", f"{TOTAL}&version=99"),
        limits=(Limit("pages.impact.READERS_PER_PAGE", FACT, CHATS, "Later reads"),),
        filter=("id", "key"),
    ),
    "/search": Row(
        {f"{LEDGER}&q=apple&at={{past}}": "line0", "id=case-chat0&q=kettle": "turn2"},
        unknown=("id=case-typo&q=apple",),
        limits=(
            Limit(
                "pages.search.HITS_SHOWN",
                f"{LEDGER}&q=apple&at={{past}}",
                LINES,
                "and more records",
            ),
            Limit(
                "pages.text_search.HITS_SHOWN",
                "id=case-chat0&q=kettle",
                ["turn0", "turn2"],
                "and earlier hits",
            ),
        ),
        filter=("id", "q", "at"),
    ),
    "/compare": Row(
        {
            f"{LEDGER}&a={{first}}&b={{past}}": "line0",
            f"{LEDGER}&other=case-draft": "total",
            "id=case-chat0&other=case-chat1": TURNS[0],
        },
        unknown=("id=case-typo", f"{LEDGER}&other=case-typo"),
        limits=(
            Limit(
                "pages.compare.KEYS_SHOWN",
                f"{LEDGER}&a={{first}}&b={{past}}",
                LINES,
                "and 2 more keys",
            ),
        ),
        filter=("id", "other", "a", "b"),
    ),
    "/find": Row(
        {"q=ada": "case-stop2", "q=case-ledger": "closed", "q=commit+{past}": "summed"},
        unknown=("q=commit+999999",),
    ),
    "/cluster": Row({"": "leader"}),
    "/changes": Row({"since={first}": "{"}),
    "/events": Row({}),  # A stream, which has a test of its own.
    "/static": Row({}),  # The same for every user. test_console_logins.py covers it.
    "/change": Row(
        {f"do=restore&{LEDGER}&at={{first}}": "line0", f"do=erase&{TOTAL}": "Erase permanently"},
        explained={
            "do=restore&id=case-typo&at={first}": "not found",
            "do=erase-all&id=case-typo": "never had an agent",
            f"do=erase&{LEDGER}&key=typo": "never had a key",
        },
    ),
    "/merge": Row(
        {"source=case-draft&target=case-ledger": "total"},
        explained={"source=case-typo&target=case-ledger": "is not a fork"},
    ),
    "/repair": Row({f"do=edit&{FACT}": "90 euros"}, unknown=(f"do=edit&{FACT}-typo",)),
    "/forget": Row({ADA: "case-chat1"}),
    "/trace": Row({"t={trace}": "ada Told"}, unknown=("t=typo",)),
    "/trace/decide": Row({"t={trace}": "ada Told"}, unknown=("t=typo",)),
    "/trace/repair": Row({"t={trace}": "ada Told"}, unknown=("t=typo",)),
    "/trace/download": Row({"t={trace}": "ada", "t={trace}&as=json": "ada"}, unknown=("t=typo",)),
}
LIMITS = [(path, limit) for path, row in ROWS.items() for limit in row.limits]
EXAMPLES = [(path, query) for path, row in ROWS.items() for query in row.shows]


def test_every_route_is_in_this_table_or_in_that_of_the_forms():
    # Logging in and out is in front of these routes, and test_console_logins.py covers it.
    routes = app.pages(lambda _: None).routes
    methods = [(route.path, getattr(route, "methods", {"GET"})) for route in routes]
    assert {path for path, names in methods if "GET" in names} == set(ROWS)
    assert set().union(*(names for _, names in methods)) == {"GET", "HEAD", "POST"}


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    with SecureCluster(tmp_path_factory.mktemp("routes"), nodes=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def points(secure):
    with secure.client() as admin:
        return write_data(admin)


@pytest.fixture(scope="module", params=["namespace", "prefix"])
def user(request, secure, points):
    """A user who may read nothing in the console's namespace, and all or a part of another."""
    name = request.param
    prefixes, secrets = (
        (PREFIXES, [ELSEWHERE, PRIVATE]) if name == "prefix" else ([""], [ELSEWHERE])
    )
    grants = [Grant.on(f"{NAMESPACE}/{start}*", "read", "write", "erase") for start in prefixes]
    secure.create_user(name, *grants)
    with running_console(
        secure.nodes[0].client_address,
        credentials=str(secure.directory / f"certs/{name}.toml"),
        limits={limit.constant: limit.value for _, limit in LIMITS},
    ) as address:
        yield Visitor(Browser(address), secrets)


@pytest.fixture(scope="module")
def address_of(user, points):
    """Returns the address of a route with a query of the table."""
    started = submit(user.browser, f"/trace?ns={NAMESPACE}&{FACT}", text="90 euros")
    trace = Link(started.headers["location"])
    eventually(lambda: "<progress" not in user.browser.get(f"{trace.address}&wait=1").text)

    def address_of(path, query, namespace=NAMESPACE):
        query = query.format(trace=trace.query["t"], **points)
        return f"{path}?" + "&".join(filter(None, [query, f"ns={namespace}"]))

    return address_of


# -- Limited users ---------------------------------------------------------------------------------


@pytest.mark.parametrize(("path", "query"), EXAMPLES)
def test_a_page_shows_its_item_and_not_the_unreadable_namesake(user, address_of, path, query):
    assert ROWS[path].shows[query] in text_of(main_of(user.page(address_of(path, query))))
    # A refusal and an empty page are both right. `open` fails if the response has a secret.
    assert user.open(address_of(path, query, "default")).status in (200, 403, 404)
    private = query.replace("case-", "hr-").replace("kb", "hr")
    if PRIVATE in user.secrets and private != query:
        assert user.open(address_of(path, private)).status in (200, 403, 404)


def test_a_secret_is_shown_to_a_user_who_may_read_it(user, address_of):
    page = user.open(address_of("/key", "id=hr-ledger&key=total"))
    assert (page.status, PRIVATE in page.text) == (
        (403, False) if PRIVATE in user.secrets else (200, True)
    )


def test_the_stream_of_changes_names_no_unreadable_agent(secure, user):
    address = f"{user.browser.base}/events?ns={NAMESPACE}"
    request = Request(address, headers={"cookie": user.browser.cookie})
    with secure.client() as admin, urlopen(request, timeout=TIMEOUT_S) as stream:
        client, received = admin.with_options(namespace=NAMESPACE), ""
        # Two changes, so that all the writes before the second have been reported.
        while len(re.findall(r'^data: .*"(?:case-live|\*)"', received, re.MULTILINE)) < 2:
            admin.put(f"case-live-{ELSEWHERE}", "k", 1)
            client.put(f"hr-live-{PRIVATE}", "k", 1)
            client.put("case-live", "k", 1)
            received += stream.readline().decode()
    assert [secret for secret in user.secrets if secret in received] == []


def test_all_that_is_readable_is_reachable_from_the_start(user):
    lists = {"/threads", "/agents", "/removed", "/memories", "/runs"}
    position = {"ns", "in", "prefix", "cursor", "before", "after"}
    queue, visited, reached = deque(["/"]), set(), set()
    while queue:
        for link in links_in(user.page(queue.popleft())):
            assert link.query.get("ns") == NAMESPACE, link
            reached.update(link.query.get(name) for name in ("id", "key", "run"))
            is_list = link.path in lists and link.query.keys() <= position
            has_keys = link.address == f"/agent?{LEDGER}&ns={NAMESPACE}"
            if (is_list or has_keys) and link.address not in visited:
                visited.add(link.address)
                queue.append(link.address)
    agents = {*CHATS, *STOPS, *PARTS, *GONE, "case-ledger", "case-draft"}
    keys = {"total", *LINES, *(f"faq/:{name}" for name in FACTS)}
    assert agents | keys | {"import", *numbered("job")} <= reached


# -- Limits ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("path", "limit"), LIMITS, ids=[limit.constant for _, limit in LIMITS])
def test_a_cut_list_leads_to_the_rest(user, address_of, path, limit):
    queue, visited, missing = deque([address_of(path, limit.query)]), set(), set(limit.items)
    while queue and missing:
        address = queue.popleft()
        visited.add(address)
        page = main_of(user.page(address))
        missing = {item for item in missing if item not in text_of(page)}
        links = [link for link in links_in(page) if link.path == path]
        onwards = [link.address for link in links if re.fullmatch(limit.link, link.label)]
        queue.extend(address for address in onwards if address not in visited)
    assert not missing
    assert len(visited) > 1, "the limit cut nothing"


# -- Links -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("path", "query"), EXAMPLES)
def test_links_answer_and_keep_their_namespace(user, address_of, path, query):
    pages = [user.page(address_of(path, query))]
    while pages:
        links = links_in(pages.pop())
        assert [link for link in links if link.query.get("ns") != NAMESPACE] == []
        pages += user.follow_each_kind(links)


@pytest.mark.parametrize(("path", "query"), [item for item in EXAMPLES if "{past}" in item[1]])
def test_links_from_a_past_page_name_their_commit(user, address_of, path, query):
    links = links_in(main_of(user.page(address_of(path, query))))
    timeless = [
        link for link in links if link.path in ("/agent", "/key") and "at" not in link.query
    ]
    assert {link.label for link in timeless} <= {"Follow", "Now", "case-ledger"}


@pytest.mark.parametrize(
    ("path", "query"),
    EXAMPLES + [(path, limit.query) for path, limit in LIMITS],
)
def test_a_pages_links_to_itself_keep_its_filter(user, address_of, path, query):
    here = Link(address_of(path, query))
    kept = {name: here.query[name] for name in ROWS[path].filter if name in here.query}
    page = re.sub("<h1>.*?</h1>", "", main_of(user.page(here.address)))
    for link in links_in(page):
        removes_a_condition = "remove" in link.label
        opens_one_item = "id" in link.query.keys() - here.query.keys()
        if link.path == path and not (removes_a_condition or opens_one_item):
            assert kept.items() <= link.query.items(), link


@pytest.mark.parametrize(
    ("path", "query"), [(path, query) for path, row in ROWS.items() for query in row.unknown]
)
def test_an_unknown_id_is_not_found(user, address_of, path, query):
    response = user.open(address_of(path, query))
    assert response.status == 404, text_of(main_of(response.text))


@pytest.mark.parametrize(
    ("path", "query"), [(path, query) for path, row in ROWS.items() for query in row.explained]
)
def test_other_pages_say_that_they_found_nothing(user, address_of, path, query):
    assert ROWS[path].explained[query] in text_of(user.open(address_of(path, query)).text)
