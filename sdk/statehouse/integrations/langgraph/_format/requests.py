"""How the requests to chat models are stored: each as its differences from earlier ones.

A request is a list of *parts*: its settings, each tool, each message and each content block. A
*record* is one key, with the calls and the traceback of one step. A *chain* is a run of records
that refer only to each other:

    langgraph/request/000001-9f2c41/000000         marks the start of the chain
    langgraph/request/000001-9f2c41/000001-c07a55  a record

A new chain begins when the last one has outgrown its largest request. So storage grows linearly,
and reading a request costs a small multiple of its size. The random suffixes keep concurrent
workers apart. A record refers to a call by a random id, so it can lose what it builds on, but is
never completed from another call. See docs/design/integrations.md#recorded-requests.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

from statehouse.integrations.langgraph._format.layout import REQUESTS

DifferenceKind = Literal["added", "changed", "quoted", "not sent"]
DIFFERENCE_KINDS: Final[tuple[DifferenceKind, ...]] = ("added", "changed", "quoted", "not sent")

STEP: Final = "step"
"""In a record's header: the id of the task or the checkpoint whose commit has the record."""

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
    """One piece of a request, or an example of how the request differs from its thread.

    Attributes:
        kind: `settings`, `tool`, `message`, `block`, or a `DifferenceKind`.
        head: All except the text, as JSON. For `added`, it is the message's position in the
            request, and for `changed`, what the thread has.
        text: The text of a message or a block, or the start of a message that differs.
    """

    kind: str
    head: str
    text: str = ""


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
    _places: dict[Part, tuple[str, int]] = field(default_factory=dict)
    """The latest call that had each part, and the part's position there."""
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
        sizes = self.size_chars, self._largest_chars
        return Chain(self.prefix, *sizes, calls, dict(self._places), dict(self._latest))

    def add(self, call: Mapping[str, Any]) -> None:
        """Let later calls refer to a stored one. Raises the errors of `Calls.add`."""
        call_id, parts = call["id"], self._calls.add(call)
        self.size_chars += _CALL_OVERHEAD_CHARS + self.new_chars(parts)
        self._largest_chars = max(self._largest_chars, size_of(parts))
        self._places.update((part, (call_id, position)) for position, part in enumerate(parts))
        self._latest[call["node"]] = call_id

    def new_chars(self, parts: Iterable[Part]) -> int:
        """Return the size of those parts that no call of the chain has."""
        return size_of(part for part in parts if part not in self._places)

    def edits(self, node: str, parts: Sequence[Part]) -> list[list[Any]]:
        """Return `[call, start, count]` for each run of known parts, and each new part itself."""
        edits: list[list[Any]] = []
        replaced: list[int] | None = None
        run: list[Any] | None = None
        for part in parts:
            place = self._places.get(part)
            if place is None:
                run = None
                text: Any = part.text
                if len(text) >= _EDITED_CHARS_MIN:
                    if replaced is None:
                        replaced = self._replaced_positions(node, parts)
                    text = self._as_edited(node, part, replaced) or text
                edits.append([part.kind, part.head, text])
            elif run is not None and place == (run[0], run[1] + run[2]):
                run[2] += 1
            else:
                run = [*place, 1]
                edits.append(run)
        return edits

    def _replaced_positions(self, node: str, parts: Sequence[Part]) -> list[int]:
        """Return where a node's latest call had a long text that these parts no longer have."""
        kept = set(parts)
        before = self._calls.parts.get(self._latest.get(node, ""), [])
        return [
            position
            for position, part in enumerate(before)
            if len(part.text) >= _EDITED_CHARS_MIN and part not in kept
        ]

    def _as_edited(self, node: str, part: Part, replaced: list[int]) -> list[Any] | None:
        """Return `[call, position, lines]` if a text takes the place of one with the same role.

        For example, a system prompt with the time of day differs from the last one in one line.
        """
        for position in replaced:
            call_id = self._latest[node]
            old = self._calls.parts[call_id][position]
            # A head begins with the role. The id that follows may be new in each call.
            if old.head.partition(",")[0] == part.head.partition(",")[0]:
                replaced.remove(position)
                return [call_id, position, _line_edits(old.text, part.text)]
        return None


def _line_edits(old_text: str, new_text: str) -> list[Any]:
    """Return `[start, count]` for each run of old lines, and the text between those runs.

    New lines are stored whole, so that a search for a text finds them.
    """
    old_lines = old_text.splitlines(keepends=True)
    numbers: dict[str, int] = {}
    for number, line in enumerate(old_lines):
        if len(line) >= _REUSED_LINE_CHARS_MIN:
            numbers.setdefault(line, number)

    edits: list[Any] = []
    new_lines: list[str] = []
    run: list[int] | None = None
    for line in new_text.splitlines(keepends=True):
        if run is not None and old_lines[sum(run) : sum(run) + 1] == [line]:
            run[1] += 1
        elif line in numbers:
            if new_lines:
                edits.append("".join(new_lines))
                new_lines = []
            run = [numbers[line], 1]
            edits.append(run)
        else:
            run = None
            new_lines.append(line)
    if new_lines:
        edits.append("".join(new_lines))
    return edits
