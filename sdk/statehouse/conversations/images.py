"""Finds the images in the content formats of providers and frameworks."""

from typing import Any, Final

MARKER: Final = "[image]"
"""Stands for an image in a message's text."""

_URL_SAFE_TO_STANDARD: Final = str.maketrans("-_", "+/")


def images_of(content: Any) -> tuple[str, ...]:
    """Return the URL of each image in a list of content blocks."""
    return tuple(filter(None, map(image_url, content))) if isinstance(content, list) else ()


def image_url(block: Any) -> str:
    """Return a block's image as a URL, with the `data:` scheme if it is embedded, or else ""."""
    match block:
        case (
            {"type": "image_url", "image_url": {"url": str(url)}}  # Chat Completions
            | {"type": "image_url" | "input_image", "image_url": str(url)}  # Responses
            | {"type": "image", "source": {"url": str(url)}}  # Anthropic
            | {"type": "image", "url": str(url)}  # LangChain
            | {"kind": "image-url", "url": str(url)}  # Pydantic AI
        ):
            return url
        case {"image": {"format": str(kind), "source": {"bytes": str(data)}}}:  # Bedrock
            return f"data:image/{kind};base64,{data}"
        case {"type": "image", "image": str(url)} if ":" in url:  # AI SDK
            return url
        case {"type": "file", "mediaType": str(kind), "url": str(url)}:  # AI SDK
            return url if kind.startswith("image/") else ""
        case (
            {"file_data": {"mime_type": str(kind), "file_uri": str(url)}}  # Google
            | {"fileData": {"mimeType": str(kind), "fileUri": str(url)}}
        ):
            return url if kind.startswith("image/") else ""
        case (
            {"source": {"media_type": str(kind), "data": str(data)}}  # Anthropic
            | {"mime_type": str(kind), "base64": str(data)}  # LangChain 1
            | {"mime_type": str(kind), "data": str(data)}  # LangChain 0.3
            | {"inline_data": {"mime_type": str(kind), "data": str(data)}}  # Google
            | {"inlineData": {"mimeType": str(kind), "data": str(data)}}
            | {"type": "image", "mediaType": str(kind), "image": str(data)}  # AI SDK
            | {"type": "image-data" | "media", "mediaType": str(kind), "data": str(data)}  # AI SDK
            | {"kind": "binary", "media_type": str(kind), "data": str(data)}  # Pydantic AI
        ) if kind.startswith("image/"):
            # Pydantic writes bytes in the URL-safe alphabet, which a data URL does not accept.
            return f"data:{kind};base64,{data.translate(_URL_SAFE_TO_STANDARD)}"
    return ""
