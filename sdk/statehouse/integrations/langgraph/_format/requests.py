"""How the requests to chat models are stored: each as its differences from earlier ones.

A request is a list of *parts*: its settings, each tool, each message and each content block. Here,
a *record* is one key, with the calls and the traceback of one step. A *chain* is a series of such
records that refer only to each other. It has nothing to do with LangChain's chains or with the
cluster's hash chain.

    langgraph/request/000001-9f2c41/000000         marks the start of the chain
    langgraph/request/000001-9f2c41/000001-c07a55  a record

A stored call lists its parts as *edits*, each in one of three forms:

    [call, start, count]                    consecutive parts of an earlier call
    [kind, head, text]                      a new part
    [kind, head, [call, position, lines]]   a new part whose text is made from an earlier one's

Each item of `lines` is either `[start, count]`, for consecutive lines of that earlier text, or new
text. So a prompt that differs from the last one in the time of day costs one line.

A call's last parts are the model's reply and any failure. They have kinds of their own, which older
readers skip. The next request usually repeats the reply, and makes a long text from those lines.

A new chain begins when the last one has outgrown its largest request. So storage grows linearly,
and reading a request costs a small multiple of its size. The random suffixes keep concurrent
workers apart. A record refers to a call by a random id, so it can lose what it builds on, but is
never completed from another call. See docs/design/integrations.md#recorded-requests.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal, NamedTuple

from statehouse.integrations.langgraph._format.layout import REQUESTS

DifferenceKind = Literal["added", "changed", "quoted", "not sent"]
DIFFERENCE_KINDS: Final[tuple[DifferenceKind, ...]] = ("added", "changed", "quoted", "not sent")

WHOLE_CHAT: Final = "whole chat"
"""Marks that a worker got none of the outermost graph's messages. Beside the counts of a call's
differences, it says how many of those `not sent` they are. It is also the head of their examples.
"""

STEP: Final = "step"
"""In a record's header: the id of the task or the checkpoint whose commit has the record."""

REPLY: Final = "reply"
REPLY_BLOCK: Final = "reply block"
"""The kinds of a reply's parts, which are otherwise like a `message` and a `block`."""
STOP_REASON: Final = "stop_reason"
"""In the head of a reply: why it ended, in the provider's words, `INTERRUPTED` or `BLOCKED`."""
INTERRUPTED: Final = "interrupted by "
"""Followed by the type of the error that ended a stream. The reply is then partial."""
BLOCKED: Final = "prompt blocked: "
"""Followed by the provider's reason for giving the request to no model."""
FAILURE: Final = "failure"
"""The kind of the part whose text is the type of the error that a call raised."""
IMAGE_SIZE: Final = re.compile(r"<image of [0-9]+ bytes>")
"""In a reply, this stands for the data of a generated image. The next request has that data."""

WITHHELD: Final = "<withheld>"
"""Stands for the value of a setting that may be a credential."""

_CHAIN_NUMBER: Final = re.compile(re.escape(REQUESTS) + r"([0-9]{6})-")
_RECORD_NUMBER: Final = re.compile(r"/([0-9]{6})-[0-9a-f]+$")

_CHAIN_CHARS_MIN: Final = 1 << 20
_CHAIN_FACTOR: Final = 3
_CALL_OVERHEAD_CHARS: Final = 200
"""About what a call costs that has nothing new, so that such calls fill a chain too."""
_EDITED_CHARS_MIN: Final = 500
"""A shorter text is stored whole, and not as changes to its lines."""
_REUSED_LINE_CHARS_MIN: Final = 17
"""A reference to a shorter line, such as `}`, would take more space than the line."""

# References can multiply what is stored, and stored data is untrusted.
_REBUILT_PARTS_MAX: Final = 20_000_000
REBUILT_CHARS_MAX: Final = 256 << 20


class Part(NamedTuple):
    """One piece of a request or a reply, or an example of how the request differs from its thread.

    Attributes:
        kind: `settings`, `tool`, `message`, `block`, `REPLY`, `REPLY_BLOCK`, `FAILURE`, or a
            `DifferenceKind`.
        head: All except the text, as JSON. For `added`, it is the message's position in the
            request, and for `changed`, what the thread has. For `not sent`, see `WHOLE_CHAT`.
        text: The text of a message or a block, or the start of a message that differs.
    """

    kind: str
    head: str
    text: str = ""

    @property
    def type(self) -> str:
        """The role of a message, such as `system`, or the type of a block. Otherwise ""."""
        try:
            return str(json.loads(self.head).get("type", ""))
        except (AttributeError, RecursionError, ValueError):  # Stored data is untrusted.
            return ""


class Caller(NamedTuple):
    """Which calls are compared with each other: those of one node, at one position in their step.

    For example, a node may call one model to answer, and then another to check that answer.
    """

    node: str
    position: int


class CallLocation(NamedTuple):
    """Where a call is stored."""

    call_id: str
    chain: str
    commit_ts: int


class _Place(NamedTuple):
    """Where a part is stored: in which call, and at which position among that call's parts."""

    call_id: str
    position: int


@dataclass(slots=True)
class _PartRange:
    """Consecutive parts of an earlier call."""

    call_id: str
    start: int
    count: int = 1

    def is_followed_by(self, place: _Place) -> bool:
        return place.call_id == self.call_id and place.position == self.start + self.count


@dataclass(slots=True)
class _LineRange:
    """Consecutive lines of an earlier text."""

    start: int
    count: int = 1

    def is_followed_by(self, line: str, old_lines: Sequence[str]) -> bool:
        end = self.start + self.count
        return end < len(old_lines) and old_lines[end] == line


def size_of(parts: Iterable[Part]) -> int:
    """Return the length of some parts in characters."""
    return sum(len(head) + len(text) for _, head, text in parts)


def chain_of(key: str) -> str:
    """Return the prefix that a record shares with the others of its chain."""
    return key.rpartition("/")[0] + "/"


def chain_after(key: str, suffix: str) -> str:
    """Return the prefix of a new chain that sorts after a key. "" gives a thread's first chain."""
    match = _CHAIN_NUMBER.match(key)
    return f"{REQUESTS}{int(match[1]) + 1 if match else 1:06}-{suffix}/"


def start_key(chain: str) -> str:
    """Return the small key by which a writer checks that a chain was not erased or deleted."""
    return f"{chain}000000"


def record_key(chain: str, number: int, suffix: str) -> str:
    """Return the key of a record. Its number must be above those of the records that it uses."""
    return f"{chain}{number:06}-{suffix}"


def record_number(key: str) -> int:
    """Reverse `record_key`. The result is 0 for any other key."""
    match = _RECORD_NUMBER.search(key)
    return int(match[1]) if match else 0


@dataclass(slots=True)
class Calls:
    """The parts of the calls in a chain, by the id of each call."""

    parts: dict[str, list[Part]] = field(default_factory=dict)
    part_count: int = 0
    _edited_chars: int = 0

    def add(self, call: Mapping[str, Any]) -> list[Part]:
        """Rebuild a stored call from the earlier ones, and return its parts.

        Raises:
            LookupError: The call builds on one that is missing.
            ValueError: It is malformed. That can raise other `MALFORMED_ERRORS` too.
        """
        parts: list[Part] = []
        for edit in call["edits"]:
            match edit:
                case [str(call_id), int(start), int(count)]:
                    parts += self.parts[call_id][start : start + count]
                case [str(kind), str(head), str(text)]:
                    parts.append(Part(kind, head, text))
                case [str(kind), str(head), [str(call_id), int(position), list(lines)]]:
                    text = self._edited(self.parts[call_id][position].text, lines)
                    parts.append(Part(kind, head, text))
                case _:
                    raise ValueError("unknown kind of edit")
            if self.part_count + len(parts) > _REBUILT_PARTS_MAX:
                raise ValueError("too many parts")
        self.part_count += len(parts)
        self.parts[call["id"]] = parts
        return parts

    def _edited(self, old_text: str, edits: list[Any]) -> str:
        """Reverse `_line_edits`."""
        old_lines = old_text.splitlines(keepends=True)
        pieces = []
        for edit in edits:
            if isinstance(edit, str):
                piece = edit
            else:
                start, count = edit
                piece = "".join(old_lines[start : start + count])
            self._edited_chars += len(piece)
            if self._edited_chars > REBUILT_CHARS_MAX:
                raise ValueError("too much text")
            pieces.append(piece)
        return "".join(pieces)


@dataclass(slots=True)
class Chain:
    """The calls that a writer may refer to."""

    prefix: str
    size_chars: int = 0
    _largest_chars: int = 0
    _calls: Calls = field(default_factory=Calls)
    _places: dict[Part, _Place] = field(default_factory=dict)
    """The latest place of each part."""
    _latest: dict[str, str] = field(default_factory=dict)
    """The id of each node's latest call."""

    @property
    def is_full(self) -> bool:
        """Whether the next record should start a new chain."""
        return self.size_chars > max(_CHAIN_CHARS_MIN, _CHAIN_FACTOR * self._largest_chars)

    @property
    def memory_bytes(self) -> int:
        """About how much memory it takes."""
        return self.size_chars + 8 * self._calls.part_count + 300 * len(self._places)

    def copy(self) -> "Chain":
        """Return a chain to which calls can be added without changing this one."""
        calls = Calls(dict(self._calls.parts), self._calls.part_count)
        return replace(self, _calls=calls, _places=dict(self._places), _latest=dict(self._latest))

    def add(self, call: Mapping[str, Any]) -> None:
        """Let later calls refer to a stored one. Raises the errors of `Calls.add`."""
        call_id, parts = call["id"], self._calls.add(call)
        self.size_chars += _CALL_OVERHEAD_CHARS + self.new_chars(parts)
        self._largest_chars = max(self._largest_chars, size_of(parts))
        for position, part in enumerate(parts):
            self._places[part] = _Place(call_id, position)
        self._latest[call["node"]] = call_id

    def new_chars(self, parts: Iterable[Part]) -> int:
        """Return the size of those parts that no call of the chain has."""
        return size_of(part for part in parts if part not in self._places)

    def edits(self, node: str, parts: Sequence[Part]) -> list[list[Any]]:
        """Return the stored form of a node's new request, as the module's docstring shows it."""
        pieces = self._with_known_ranges(parts)
        has_long_text = any(isinstance(piece, Part) and _is_long(piece) for piece in pieces)
        replaced = self._replaced_texts(node, parts) if has_long_text else {}
        edits: list[list[Any]] = []
        for piece in pieces:
            if isinstance(piece, _PartRange):
                edits.append([piece.call_id, piece.start, piece.count])
            elif _is_long(piece) and (candidates := replaced.get(piece.type)):
                # For example, this system prompt takes the place of the last call's.
                call_id, position = candidates.pop(0)
                lines = _line_edits(self._calls.parts[call_id][position].text, piece.text)
                edits.append([piece.kind, piece.head, [call_id, position, lines]])
            else:
                edits.append([piece.kind, piece.head, piece.text])
        return edits

    def _with_known_ranges(self, parts: Sequence[Part]) -> list[Part | _PartRange]:
        """Replace the parts that the chain has with as few ranges as their places allow."""
        pieces: list[Part | _PartRange] = []
        for part in parts:
            place = self._places.get(part)
            last = pieces[-1] if pieces else None
            if place is None:
                pieces.append(part)
            elif isinstance(last, _PartRange) and last.is_followed_by(place):
                last.count += 1
            else:
                pieces.append(_PartRange(place.call_id, place.position))
        return pieces

    def _replaced_texts(self, node: str, parts: Sequence[Part]) -> dict[str, list[_Place]]:
        """Return the long texts of a node's latest call that `parts` lacks, by `Part.type`."""
        if node not in self._latest:
            return {}
        call_id, kept = self._latest[node], set(parts)
        replaced: dict[str, list[_Place]] = {}
        for position, part in enumerate(self._calls.parts[call_id]):
            if _is_long(part) and part not in kept:
                replaced.setdefault(part.type, []).append(_Place(call_id, position))
        return replaced


def _is_long(part: Part) -> bool:
    return len(part.text) >= _EDITED_CHARS_MIN


def _line_edits(old_text: str, new_text: str) -> list[Any]:
    """Return `[start, count]` for each range of old lines, and the text between those ranges.

    New lines are stored whole, so that a search for a text finds them.
    """
    old_lines = old_text.splitlines(keepends=True)
    first_numbers: dict[str, int] = {}
    for number, line in enumerate(old_lines):
        if len(line) >= _REUSED_LINE_CHARS_MIN:
            first_numbers.setdefault(line, number)

    pieces: list[_LineRange | list[str]] = []
    for line in new_text.splitlines(keepends=True):
        last = pieces[-1] if pieces else None
        if isinstance(last, _LineRange) and last.is_followed_by(line, old_lines):
            last.count += 1
        elif line in first_numbers:
            pieces.append(_LineRange(first_numbers[line]))
        elif isinstance(last, list):
            last.append(line)
        else:
            pieces.append([line])
    return [
        [piece.start, piece.count] if isinstance(piece, _LineRange) else "".join(piece)
        for piece in pieces
    ]
