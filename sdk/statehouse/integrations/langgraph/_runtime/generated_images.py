"""Replaces the data of the images in a reply with their size, in the form of `IMAGE_SIZE`.

The next request repeats the reply and must be exact, so an image would otherwise be recorded twice.
An image is recognized only by the type of its block: a tool's arguments may look like one.
"""

from typing import Any


def without_image_data(content: Any) -> Any:
    """Return a message's content without the data of its images. The argument is not changed."""
    if not isinstance(content, list):
        return content
    return [_block_without_data(block) for block in content]


def _block_without_data(block: Any) -> Any:
    match block:
        case {"type": "image_url", "image_url": {"url": str(url)} as image}:  # Gemini
            return block | {"image_url": image | {"url": _url_without_data(url)}}
        case {"type": "image_url", "image_url": str(url)}:
            return block | {"image_url": _url_without_data(url)}
        case {"type": "image_generation_call", "result": str(data)}:  # OpenAI
            return block | {"result": _size_of(data)}
        case {"type": "image", "base64": str(data)}:  # LangChain 1
            return block | {"base64": _size_of(data)}
        case {"type": "image", "data": str(data)}:  # LangChain 0.3
            return block | {"data": _size_of(data)}
        case {"type": "image", "source": {"data": str(data)} as source}:  # Anthropic
            return block | {"source": source | {"data": _size_of(data)}}
        case {"type": "image", "url": str(url)}:
            return block | {"url": _url_without_data(url)}
        # Code that the provider ran may have drawn a chart.
        case {"type": "code_interpreter_call", "outputs": outputs}:
            return block | {"outputs": without_image_data(outputs)}
        case {"type": "server_tool_result", "output": output}:
            return block | {"output": without_image_data(output)}
    return block


def _url_without_data(url: str) -> str:
    start, marker, data = url.partition(";base64,")
    return start + marker + _size_of(data) if marker and start.startswith("data:") else url


def _size_of(base64: str) -> str:
    return f"<image of {len(base64.rstrip('=')) * 3 // 4} bytes>"
