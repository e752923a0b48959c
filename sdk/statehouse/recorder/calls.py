"""The request and the record of a single call in a run."""

from dataclasses import dataclass, field
from typing import Any, Final

FORMAT: Final = 2
"""The storage format of runs."""

MODEL: Final = "model"
TOOL: Final = "tool"
CLOCK: Final = "clock"
RANDOM: Final = "random"

ASKED: Final = "asked"
"""The state of a call that has no response yet, or whose process died."""
DONE: Final = "done"
FAILED: Final = "failed"

TYPES: Final = "types"
OPAQUE: Final = "opaque"
REDACTED: Final = "redacted"
ANNOTATIONS: Final = (TYPES, OPAQUE, REDACTED)
"""Request fields that record, by path, what the JSON encoding of a value loses."""


@dataclass(frozen=True, slots=True)
class CallRequest:
    """A request to a model, a tool, the clock or the random generator. Replays match on it."""

    kind: str
    """One of "model", "tool", "clock" and "random"."""
    name: str
    """The name of the model or function."""
    request: dict[str, Any] = field(default_factory=dict)
    """`target` and `body` for a model, `arguments` for a tool."""

    @property
    def fields(self) -> dict[str, Any]:
        """The request as `ignore=` paths address it, with the body's fields at the top level."""
        fields = {name: value for name, value in self.request.items() if name not in ANNOTATIONS}
        body = fields.pop("body", None)
        body_fields = body if isinstance(body, dict) else {"body": body} if body is not None else {}
        fields = {"call": self.kind, "name": self.name, **fields}
        return fields | {
            f"body.{name}" if name in fields else name: body_fields[name] for name in body_fields
        }

    def __str__(self) -> str:
        return f"{self.kind} {self.name}".strip()


@dataclass(frozen=True, slots=True)
class Call:
    """One recorded call. docs/recorder.md describes the fields of its three dicts."""

    number: int
    """Its position in the run, starting at 1."""
    info: dict[str, Any]
    request: dict[str, Any]
    response: dict[str, Any] | None
    """None if no response was recorded."""

    @property
    def call_request(self) -> CallRequest:
        """The request, with its kind and name."""
        return CallRequest(self.kind, self.info["name"], self.request)

    @property
    def kind(self) -> str:
        """One of "model", "tool", "clock" and "random"."""
        kind: str = self.info["kind"]
        return kind

    @property
    def has_response(self) -> bool:
        """Whether its response was recorded, so that it can be replayed."""
        is_lost = self.response is None or "lost" in self.response
        return not is_lost or "value" in self.info

    @property
    def is_reusable(self) -> bool:
        """Whether a resumed run can reuse the response: it succeeded and is fully stored."""
        # "left" is set if the application did not read the whole response.
        return self.info["state"] != FAILED and not {"left", "incomplete"} & self.info.keys()

    def __str__(self) -> str:
        info = self.info
        columns = [f"{self.number:4}  {self.call_request}"]
        if "latency_ms" in info:
            columns.append(f"{info['latency_ms'] / 1000:.2f} s")
        if tokens := info.get("tokens"):
            columns.append(f"{tokens['input']} + {tokens['output']} tokens")
        if info.get("cost") is not None:
            columns.append(f"cost {info['cost']:.6f}")
        columns.append(info.get("error") or info.get("answered") or str(info.get("value", "")))
        return "  ".join(column for column in columns if column)
