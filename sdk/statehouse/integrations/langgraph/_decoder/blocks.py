"""Finds the text in a LangChain message's content blocks, whatever their type.

Providers keep adding types of blocks, such as one for each tool that they run. So every value in
a block counts as text, unless it is known to be a label or encoded data.
"""

import re
from collections.abc import Collection, Iterator
from typing import Any, Final

from statehouse.conversations._formats.content import (
    REASONING_BLOCKS,
    as_dict,
    as_list,
    as_text,
    join_lines,
    reasoning_of,
    text_of,
)
from statehouse.conversations._formats.images import image_url
from statehouse.conversations.model import CITATION_BLOCK, TEXT_BLOCK, Block, Placeholder
from statehouse.integrations.langgraph._format.requests import IMAGE_SIZE

TRANSCRIPT_BLOCK: Final = "transcript"
"""The kind of block that has the words of a spoken reply."""

_TEXT_TYPES: Final = ("", "text", "input_text", "output_text", "refusal")
_LABEL_FIELDS: Final = frozenset(
    {"id", "call_id", "tool_use_id", "tool_call_id", "file_id", "container_id", "vector_store_id"}
    | {"type", "block_type", "source_type", "mime_type", "media_type", "detail"}
    | {"cache_control", "caller", "phase"}
)
_ENCODED_FIELDS: Final = frozenset(
    {"base64", "image_url", "file_data", "input_audio", "encrypted_content"}
)
_ENCODED_TYPES: Final = ("base64", "image", "audio", "video", "media", "redacted_thinking")
"""A block or a source of these types has encoded `data`. That of a `text` source is plain."""
_ARGUMENT_FIELDS: Final = ("input", "args", "arguments")
"""What a model passed to a tool. An `id` or a `type` in there is something that it wrote."""
_ENCODED_LENGTH_MIN: Final = 256
_BASE64: Final = rf"(?<![\w+/-])[\w+/-]{{{_ENCODED_LENGTH_MIN},}}=*"
_ENCODED_DATA: Final = re.compile(
    rf"(?:data:[\w/+.-]+;base64,)?(?:{IMAGE_SIZE.pattern}|{_BASE64})", re.ASCII
)
"""Base64 in a field of any name. No word is that long, and any short word occurs in an image."""


def without_encoded_data(text: str) -> str:
    """Return a text without the images, files and signatures that are embedded in it."""
    # The pattern is slow on prose, and every read of a thread decodes the pages that tools fetched.
    if _may_have_base64(text) or IMAGE_SIZE.search(text):
        return _ENCODED_DATA.sub("", text)
    return text


def _may_have_base64(text: str) -> bool:
    """Cut a text into pieces of half the least length. Base64 fills one, which has no space."""
    size = _ENCODED_LENGTH_MIN // 2
    starts = range(0, len(text) - size + 1, size)
    return any(" " not in text[start : start + size] for start in starts)


def blocks_of(content: Any, extras: dict[str, Any], call_ids: Collection[str]) -> tuple[Block, ...]:
    """Return `Message.blocks`.

    Args:
        content: The message's content.
        extras: Its `additional_kwargs`.
        call_ids: The ids of its tool calls, which some of its blocks only repeat.
    """
    # With `output_version="v0"`, the tools that OpenAI ran are not in the content.
    items = [*(as_list(content) or [content]), *as_list(extras.get("tool_outputs"))]
    blocks: list[Block] = []
    for group in _grouped_by_passage([_unwrapped(item) for item in items if item]):
        if _is_text(group[0]):
            blocks += _passage_blocks(group)
        elif not _is_tool_call(group[0], call_ids):
            blocks += _other_blocks(group[0])
    if transcript := as_text(as_dict(extras.get("audio")).get("transcript")):
        blocks.append(Block(TRANSCRIPT_BLOCK, transcript))
    elif extras.get("audio"):
        blocks.append(Block("audio"))
    # `Message.text` and `Message.images` have all there is to most messages.
    is_plain = all(block.kind == TEXT_BLOCK or block == Block("image") for block in blocks)
    return () if is_plain else tuple(blocks)


def _unwrapped(item: Any) -> Any:
    """LangChain's standard content wraps a block that it has no type for."""
    match item:
        case {"type": "non_standard", "value": {"type": str()} as block}:
            return block
    return item


def _type_of(item: Any) -> str:
    return as_text(as_dict(item).get("type"))


def _is_text(item: Any) -> bool:
    return _type_of(item) in _TEXT_TYPES and not image_url(item)


def _is_tool_call(block: dict[str, Any], call_ids: Collection[str]) -> bool:
    call_id = as_text(block.get("call_id") or block.get("id"))
    return bool(call_id) and call_id in call_ids


def _citations_of(item: Any) -> list[Any]:
    return as_list(as_dict(item).get("citations") or as_dict(item).get("annotations"))


def _grouped_by_passage(items: list[Any]) -> list[list[Any]]:
    """Group the blocks that are one text. Any other block is alone in its group.

    Anthropic begins a new block at both ends of a citation, even within a sentence. OpenAI does
    not, and its blocks with different ids are separate messages.
    """
    groups: list[list[Any]] = []
    for item in items:
        previous = groups[-1][-1] if groups else None
        continues_passage = (
            previous is not None
            and (_citations_of(previous) or _citations_of(item))
            and _is_text(previous)
            and _is_text(item)
            and as_dict(previous).get("id") == as_dict(item).get("id")
        )
        if continues_passage:
            groups[-1].append(item)
        else:
            groups.append([item])
    return groups


def _passage_blocks(group: list[Any]) -> Iterator[Block]:
    if text := "".join(text_of([item]) for item in group):
        yield Block(TEXT_BLOCK, text)
    if citations := [citation for item in group for citation in _citations_of(item)]:
        yield Block(CITATION_BLOCK, join_lines(dict.fromkeys(_texts_in(citations))))


def _other_blocks(block: dict[str, Any]) -> Iterator[Block]:
    kind = "image" if image_url(block) else _type_of(block)
    if kind not in REASONING_BLOCKS:
        yield Block(kind, join_lines(_texts_in(block)))
    # `Message.reasoning` has the usual fields, but not the `content` that open models fill.
    elif not reasoning_of([block]) and (text := join_lines(_texts_in(block.get("content")))):
        yield Block(kind, text)


def _texts_in(value: Any) -> Iterator[str]:
    match value:
        case Placeholder() | bool() | None:
            return
        case list():
            for item in value:
                yield from _texts_in(item)
        case dict():
            for name, item in value.items():
                if name in _ARGUMENT_FIELDS and item:
                    yield without_encoded_data(as_text(item))
                elif _may_hold_text(value, name):
                    yield from _texts_in(item)
        case str() | int() | float():  # A running graph's message may also hold a file's bytes.
            yield without_encoded_data(as_text(value))


def _may_hold_text(fields: dict[str, Any], name: str) -> bool:
    if name == "data":
        return (fields.get("source_type") or fields.get("type")) not in _ENCODED_TYPES
    is_known = name in _LABEL_FIELDS or name in _ENCODED_FIELDS
    return not (is_known or name.endswith(("index", "signature")))
