"""An HTTP library's error is stored as a summary, by effects, failed runs and tracebacks."""

import asyncio
import base64
import json
import socket
import threading
import urllib.parse
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import aiohttp
import httpx
import openai
import pytest
import requests
from langgraph.graph import START, MessagesState, StateGraph
from statehouse._values.http_errors import safe_repr, safe_str
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import AsyncStatehouse
from tests.frameworks.support.model_requests_support import config_of

KEY = "madeupkey4f9c2b7e"
MARKERS = KEY[:9], KEY[9:], base64.b64encode(f"ada:{KEY}".encode()).decode()
ADVICE = "Why? See https://help.example/declines?code=51 and/or orders/17, or ask ada@example.com"


class Service(BaseHTTPRequestHandler):
    """Fails as the path says, and has the key in every part of its response."""

    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path.startswith("/garbage"):
            self.wfile.write(f"{KEY}\r\n\r\n".encode())
            return
        if self.path.startswith("/echo"):
            key = self.headers["Authorization"].split()[-1]
            body = json.dumps({"error": {"message": f"Not valid: {key}"}}).encode()
            self.send_response(401)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)
            return
        status = {"/moved": 307, "/older": 307, "/bytes": 200}.get(self.path[:6], 503)
        self.send_response(status, KEY)
        self.send_header("Access-Control-Allow-Credentials", "true")
        self.send_header("Location", "/send" if "older" in self.path else f"/moved/{KEY}")
        self.end_headers()
        self.wfile.write(KEY.encode() + b"\xff")

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def origins():
    with ThreadingHTTPServer(("127.0.0.1", 0), Service) as server, socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield SimpleNamespace(
            open=f"http://127.0.0.1:{server.server_port}",
            closed=f"http://127.0.0.1:{unused.getsockname()[1]}",
        )
        server.shutdown()


def with_httpx(url, token):
    with httpx.Client(trust_env=False, verify=False) as http:
        http.post(url, headers={"X-Key": token}, content=KEY).raise_for_status().json()


def with_requests(url, token):
    with requests.Session() as session:
        session.trust_env, session.max_redirects = False, 2
        response = session.post(url, headers={"X-Key": token}, data=KEY)
        response.raise_for_status()
        response.json()


def with_urllib(url, token):
    request = urllib.request.Request(url, KEY.encode(), {"X-Key": token})
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request).close()


def with_aiohttp(url, token):
    async def post():
        async with aiohttp.ClientSession(raise_for_status=True) as session:
            response = await session.post(url, headers={"X-Key": token}, data=KEY)
            await response.text("utf-8")

    asyncio.run(post())


LIBRARIES = with_httpx, with_requests, with_urllib, with_aiohttp
REQUESTS = {
    "path and query": ("{open}/bot1:{key}/send?key={key}", KEY),
    "password": ("http://ada:{key}@{host}/send", KEY),
    "apostrophe": ("{open}/it's/{key}?text=it's&key={key}", KEY),
    "spaces": ("{open}/a b/{key}?text=hello to you&key={key}", KEY),
    "non-ASCII": ("{open}/é/{key}", KEY),
    "no connection": ("{closed}/{key}?key={key}", KEY),
    "no scheme": ("sms.invalid/{key}?key={key}", KEY),
    "redirect": ("{open}/moved?key={key}", KEY),
    "garbage": ("{open}/garbage/{key}", KEY),
    "undecodable body": ("{open}/bytes/{key}", KEY),
    "newline in a header": ("{open}/send", f"{KEY}\n"),
    "non-ASCII header": ("{open}/send", f"{KEY}€"),
}
# urllib would look the password up as part of the host's name, and does not decode a body.
NOT_FOR_URLLIB = "password", "undecodable body"
FAILURES = [
    pytest.param(send, *request, id=f"{send.__name__}, {name}")
    for send in LIBRARIES
    for name, request in REQUESTS.items()
    if not (send is with_urllib and name in NOT_FOR_URLLIB)
]


def error_of(function, *arguments):
    with pytest.raises(Exception) as caught:  # noqa: PT011  # Each library has its own.
        function(*arguments)
    return caught.value


def caused(error, cause):
    error.__context__ = cause
    return error


def has_key(text):
    return any(marker in text for marker in MARKERS)


@pytest.mark.parametrize(("send", "template", "token"), FAILURES)
def test_no_form_of_an_error_has_the_key(origins, send, template, token):
    url = template.format(**vars(origins), host=origins.open.removeprefix("http://"), key=KEY)
    error = error_of(send, url, token)
    inner = caused(RuntimeError(f'"send" failed: {error!r}'), error)
    forms = [error, inner, RuntimeError(error), ExceptionGroup(f"failed: {error}", [error, inner])]
    forms += [caused(RuntimeError(f"{inner!r}"), inner), caused(OSError(*error.args), error)]
    quotes = [str(error), repr(error), json.dumps(str(error)), f"url={url}", f"to\n{url}: {error}"]
    quotes += [str(error)[:80], repr(error)[:-30]]
    for quote in quotes:
        own = caused(RuntimeError(f"Sorry: {quote} {ADVICE}"), error)
        assert safe_str(own).startswith("Sorry: ")
        assert safe_str(own).endswith(f" {ADVICE}")
        forms.append(own)
    texts = [text for form in forms for text in (safe_str(form), safe_repr(form))]
    assert not list(filter(has_key, texts))


@pytest.mark.parametrize("send", LIBRARIES)
def test_the_summary_has_the_method_the_host_and_the_status(origins, send):
    refused = error_of(send, f"{origins.closed}/send", KEY)
    assert safe_str(refused) == f"POST {origins.closed}"
    url = f"{origins.open}/send"
    error, details = error_of(send, url, KEY), f"POST {origins.open}, status 503"
    name = type(error).__name__
    assert safe_repr(error) == f"{name}('{details}')"
    own = caused(ValueError(f"({url}) failed: {error}. See {origins.open}/help"), error)
    summary = f"<{name}: {details}>"
    assert safe_str(own) == f"({summary}) failed: {summary}. See {origins.open}/help"


def test_an_earlier_try_with_another_query_has_no_key(origins):
    first, last = (error_of(with_httpx, f"{origins.open}/send?n={n}&k={KEY}", "") for n in (1, 2))
    assert not has_key(safe_repr(caused(RuntimeError(f"{first}, {last}"), last)))


@pytest.mark.parametrize("send", [with_requests, with_aiohttp])
def test_the_url_from_before_a_redirect_has_no_key(origins, send):
    url = f"{origins.open}/older/{KEY}"
    text = safe_str(caused(RuntimeError(f"{url} failed"), error_of(send, url, "")))
    assert text.endswith(f"POST {origins.open}, status 503> failed")
    assert not has_key(text)


@pytest.mark.parametrize("keep", [lambda e: e, lambda e: ["sent", e], lambda e: {"sms": e}])
def test_a_cause_that_only_a_variable_holds_has_no_key(origins, keep):
    def give_up():
        outcome = keep(error_of(with_httpx, f"{origins.open}/{KEY}", ""))
        raise RuntimeError(f"gave up: {outcome} {ADVICE}")

    error = error_of(give_up)
    assert "status 503>" in safe_str(error)
    assert safe_str(error).endswith(ADVICE)
    assert not has_key(safe_str(error) + safe_repr(error))


def test_an_error_of_the_applications_callback_keeps_its_message():
    def answer(_request):
        raise ValueError(ADVICE)

    with httpx.Client(transport=httpx.MockTransport(answer)) as http:
        assert safe_str(error_of(http.get, "https://sms.example/send")) == ADVICE


def test_a_key_that_a_model_service_echoes_is_redacted(origins):
    http = openai.DefaultHttpxClient(trust_env=False)
    with openai.OpenAI(api_key=KEY, base_url=f"{origins.open}/echo", http_client=http) as model:
        error = error_of(lambda: model.chat.completions.create(model="m", messages=[]))
    assert safe_str(error) == str(error).replace(KEY, "<redacted>") != str(error)
    assert safe_repr(error) == repr(error).replace(KEY, "<redacted>")


@pytest.mark.parametrize("send", LIBRARIES)
@pytest.mark.parametrize("key", [KEY, f"{KEY}/+'=", f"{KEY}\n"])
def test_a_headers_key_is_redacted_in_any_form(origins, send, key):
    cause = error_of(send, f"{origins.open}/send", key)
    for form in (key, key.upper(), repr(key), json.dumps(key), urllib.parse.quote_plus(key)):
        error = caused(RuntimeError(f"refused x{form}x {ADVICE}"), cause)
        assert KEY not in (safe_str(error) + safe_repr(error)).lower()
        assert safe_str(error).endswith(ADVICE)


@pytest.mark.parametrize(
    ("options", "message", "stored"),
    [
        ({"headers": {"Authorization": "Bearer x"}}, "x is no next key", "* is no next key"),
        ({"headers": {"Api-Key": "EMPTY"}}, "EMPTY is empty", "* is empty"),
        ({"auth": ("api", "pw")}, "the api refuses pw", "the api refuses *"),
        ({"auth": (KEY, "")}, f"no user {KEY}", "no user *"),
        ({"headers": {"Cookie": f"n=1; id={KEY}"}}, f"1 session: {KEY}", "1 session: *"),
        ({"headers": {"Idempotency-Key": "order-1043"}}, "order-1043", "order-1043"),
        ({}, "retry is true", "retry is true"),
    ],
)
def test_an_error_beside_a_response_loses_only_its_credentials(origins, options, message, stored):
    def send():
        with httpx.Client(trust_env=False, verify=False) as http:
            response = http.post(f"{origins.open}/send", **options)
        if response.is_error:
            raise RuntimeError(message)

    assert safe_str(error_of(send)) == stored.replace("*", "<redacted>")


def test_a_timeout_keeps_its_words():
    http = openai.DefaultHttpxClient(trust_env=False)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        options = {"base_url": f"http://127.0.0.1:{silent.getsockname()[1]}", "max_retries": 0}
        with openai.OpenAI(api_key=KEY, timeout=0.1, http_client=http, **options) as model:
            error = error_of(model.models.list)
    assert safe_repr(error) == "APITimeoutError('Request timed out.')"


@pytest.mark.parametrize("message", ["swordfish", "open sesame", "Bad password swordfish."])
def test_a_quote_of_words_that_could_be_a_secret_is_replaced(message):
    error = caused(RuntimeError(f"Sorry: {message}"), requests.HTTPError(message))
    assert safe_str(error) == "Sorry: <HTTPError>"


@pytest.mark.parametrize(
    ("url", "stored"),
    [
        ("postgresql+psycopg://app:Zq/s3cret=@db/a", "postgresql+psycopg://<redacted>@db/a"),
        ("pg://app:12/s3cret@db/a?key=s3cret", "pg://<redacted>@db/a?<redacted>"),
        ("smtp://ada@a.example:a@b/s3cret@mail", "smtp://<redacted>@mail"),
        ("https://app:/s3cret/@sms.example/@ada", "https://<redacted>@sms.example/@ada"),
        ("pg://app:s3cret?s3cret@db/a", "pg://<redacted>"),
        ("pg://db:5432/a?user=ada@a.example&key=s3cret", "pg://<redacted>"),
        ("https://npm.example:8443/@scope/tool", "https://npm.example:8443/@scope/tool"),
        ("https://social.example/@ada", "https://social.example/@ada"),
    ],
)
def test_a_password_may_have_a_slash_or_a_question_mark(url, stored):
    assert safe_repr(OSError(f'no answer from "{url}"')) == repr(
        OSError(f'no answer from "{stored}"')
    )


def graph_of(node, saver):
    return StateGraph(MessagesState).add_node("node", node).add_edge(START, "node").compile(saver)


def is_stored(client, text):
    return any(page.matches for page in client.find_text(text, history=True))


@pytest.mark.parametrize("query", [KEY, f"key={KEY}", f"text=it's a b&key={KEY}&é=1"])
def test_a_threads_error_keeps_its_links_without_their_passwords_and_queries(query):
    def error_with(user, query):
        return RuntimeError(
            f'Why? "See" (https://sms.example/send?{query}),\nwss://a?{query} of AT&T or'
            f" pg://{user}@db/a. And/or? ^/a/?$ https://help.example/#51 ada@example.com"
        )

    stored = safe_repr(error_with(f"ada:{KEY}", query))
    assert stored == repr(error_with("<redacted>", "<redacted>"))


def test_a_url_that_no_http_error_explains_is_stored_without_its_query(statehouse):
    def fail(_):
        raise RuntimeError("no SMS from sms.example/send?key=madeupkey4f9c2b7e")

    with StatehouseSaver(statehouse, record_requests=True) as saver:
        error = error_of(graph_of(fail, saver).invoke, {"messages": ["Hi"]}, config_of())
    assert KEY in str(error)
    assert is_stored(statehouse, "no SMS from sms.example/send?<redacted>")
    assert is_stored(statehouse, "Traceback")
    assert not any(is_stored(statehouse, marker) for marker in MARKERS)


@pytest.mark.parametrize("send", LIBRARIES)
@pytest.mark.parametrize("caller", ["effect", "async effect", "invoke", "ainvoke"])
def test_only_the_summary_is_stored(statehouse, origins, send, caller):
    raised = []

    def fail(_):
        try:
            send(f"{origins.open}/madeupkey4f9c2b7e", KEY)  # The traceback has this line.
        except Exception as error:
            raised.append(error)
            raise

    async def async_effect():
        async with AsyncStatehouse() as client:
            await client.effect("sms", "run", "send", lambda: asyncio.to_thread(fail, None))

    with StatehouseSaver(statehouse, record_requests=True) as saver:
        graph, arguments = graph_of(fail, saver), ({"messages": ["Hi"]}, config_of())
        calls = {
            "effect": lambda: statehouse.effect("sms", "run", "send", fail),
            "async effect": lambda: asyncio.run(async_effect()),
            "invoke": lambda: graph.invoke(*arguments),
            "ainvoke": lambda: asyncio.run(graph.ainvoke(*arguments)),
        }
        error = error_of(calls[caller])
    assert [error] == raised
    assert KEY in str(error)
    assert is_stored(statehouse, f"POST {origins.open}, status 503")
    assert is_stored(statehouse, "Traceback") == caller.endswith("invoke")
    assert not any(is_stored(statehouse, marker) for marker in MARKERS)
