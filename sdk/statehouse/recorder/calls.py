"""Describes one call of a run: what was asked, and what is recorded of it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

FORMAT: Final = 2
"""Of runs and of calls. A call that names none has format 1."""

MODEL: Final = "model"
TOOL: Final = "tool"
CLOCK: Final = "clock"
RANDOM: Final = "random"

ASKED: Final = "asked"
DONE: Final = "done"
FAILED: Final = "failed"

TYPES: Final = "types"
OPAQUE: Final = "opaque"
REDACTED: Final = "redacted"
ANNOTATIONS: Final = (TYPES, OPAQUE, REDACTED)
"""The fields of a request that say, by path, what its JSON does not show of a value."""


@dataclass(frozen=True, slots=True)
class Question:
    """What a program asks; equal questions have equal answers on record."""

    kind: str
    """"model", "tool", "clock" or "random"."""
    name: str
    """The model, or the function."""
    request: dict[str, Any] = field(default_factory=dict)
    """Of a model its `target` and `body`, of a tool its `arguments`."""

    @property
    def fields(self) -> dict[str, Any]:
        """The question as paths name it: the fields of a request's body are at the top."""
        fields = {name: value for name, value in self.request.items() if name not in ANNOTATIONS}
        body = fields.pop("body", None)
        inner = body if isinstance(body, dict) else {"body": body} if body is not None else {}
        fields = {"call": self.kind, "name": self.name, **fields}
        return fields | {f"body.{name}" if name in fields else name: inner[name] for name in inner}

    def __str__(self) -> str:
        return f"{self.kind} {self.name}".strip()


@dataclass(frozen=True, slots=True)
class Call:
    """One recorded call; docs/recorder.md says what `about`, `request` and `response` hold."""

    number: int
    """Its place in the run, from 1."""
    about: dict[str, Any]
    request: dict[str, Any]
    response: dict[str, Any] | None
    """None: no answer was recorded."""

    @property
    def question(self) -> Question:
        """What was asked."""
        return Question(self.kind, self.about["name"], self.request)

    @property
    def kind(self) -> str:
        """One of "model", "tool", "clock" or "random"."""
        kind: str = self.about["kind"]
        return kind

    @property
    def is_answered(self) -> bool:
        """Whether it can be served again."""
        is_lost = self.response is None or "lost" in self.response
        return not is_lost or "value" in self.about

    @property
    def is_good(self) -> bool:
        """Whether the answer counts when the run goes on: no error, and all of it is stored."""
        return self.about["state"] != FAILED and not {"left", "incomplete"} & self.about.keys()

    def __str__(self) -> str:
        about = self.about
        facts = [f"{self.number:4}  {self.question}"]
        if "latency_ms" in about:
            facts.append(f"{about['latency_ms'] / 1000:.2f} s")
        if tokens := about.get("tokens"):
            facts.append(f"{tokens['input']} + {tokens['output']} tokens")
        if about.get("cost") is not None:
            facts.append(f"cost {about['cost']:.6f}")
        facts.append(about.get("error") or about.get("answered") or str(about.get("value", "")))
        return "  ".join(fact for fact in facts if fact)
