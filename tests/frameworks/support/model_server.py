"""A local server with the APIs of OpenAI, Anthropic and Google, which plays a model that judges."""

import json
from collections.abc import Callable

from statehouse.integrations.langgraph._repair.judge import _UNRELATED_SENTENCE

from tests.frameworks.support.provider import RESPONSE_BUILDERS, Handler, Provider

NO = json.dumps({"answer": "no"})


def yes(*quotations: str) -> str:
    return json.dumps({"answer": "yes", "quotations": quotations})


class ModelServer(Provider):
    """Calls `reply` with the text of each request.

    It returns the model's words, a whole response as a dict, or an HTTP status to fail with. The
    two calls with which a judge checks its model go to `check`, and are listed only in `checks`.
    """

    def __init__(self, reply: Callable[[str], str | dict | int] = lambda text: NO) -> None:
        super().__init__()
        self.RequestHandlerClass = _JudgingHandler
        self.reply = reply
        self.texts: list[str] = []
        self.check = lambda claim, text: yes(claim) if text == claim else NO
        self.checks: list[str] = []
        self.environment = {
            "OPENAI_BASE_URL": self.url,
            "OPENAI_API_KEY": "test",
            "ANTHROPIC_BASE_URL": self.url,
            "ANTHROPIC_API_KEY": "test",
            "GOOGLE_GEMINI_BASE_URL": self.url,
            "GOOGLE_API_KEY": "test",
        }
        """The variables that point LangChain's models at this server."""


class _JudgingHandler(Handler):
    server: ModelServer

    def end_headers(self) -> None:
        self.send_header("retry-after-ms", "1")
        super().end_headers()

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        question = json.loads(self.prompt(body))
        claim, text = question["claim"], question["text"]
        is_second_check = text == claim and self.server.checks[-1:] == [_UNRELATED_SENTENCE]
        if text == _UNRELATED_SENTENCE or is_second_check:
            self.server.checks.append(text)
            reply = self.server.check(claim, text)
        else:
            self.server.requests.append((self.path, dict(self.headers), body))
            self.server.texts.append(text)
            reply = self.server.reply(text)
        if isinstance(reply, int):
            return self.send(reply, json.dumps({"error": {"message": "refused", "code": reply}}))
        response = RESPONSE_BUILDERS[self.kind](reply) if isinstance(reply, str) else reply
        self.send(200, json.dumps(response))
