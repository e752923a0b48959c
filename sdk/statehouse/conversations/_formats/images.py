"""Finds the images in the content formats of providers and frameworks."""

from typing import Any, Final

MARKER: Final = "[image]"
"""Stands for an image in a message's text."""

_URL_SAFE_TO_STANDARD: Final = str.maketrans("-_", "+/")


def images_of(content: Any) -> tuple[str, ...]:
    """Return the URL of each image in a list of content blocks."""
    if not isinstance(content, list):
        return ()
    urls = []
    for block in content:
        url = image_url(block)
        if url:
            urls.append(url)
    return tuple(urls)


def image_url(block: Any) -> str:
    """Return the URL of a block's image, or "" if it has none. An embedded one is a `data:` URL."""
    match block:
        case (
            {"type": "image_url", "image_url": {"url": str(url)}}  # Chat Completions
            | {"type": "image_url" | "input_image", "image_url": str(url)}  # Responses
            | {"type": "image", "source": {"url": str(url)}}  # Anthropic
            | {"type": "image", "url": str(url)}  # LangChain
            | {"kind": "image-url", "url": str(url)}  # Pydantic AI
        ):
            return url
        case {"image": {"format": str(subtype), "source": {"bytes": str(data)}}}:  # Bedrock
            return f"data:image/{subtype};base64,{data}"
        case {"type": "image", "image": str(url)} if ":" in url:  # AI SDK
            # The field holds either a URL or base64, and base64 has no colon.
            return url
        case {"type": "file", "mediaType": str(media_type), "url": str(url)}:  # AI SDK
            return url if media_type.startswith("image/") else ""
        case (
            {"file_data": {"mime_type": str(media_type), "file_uri": str(url)}}  # Google
            | {"fileData": {"mimeType": str(media_type), "fileUri": str(url)}}
        ):
            return url if media_type.startswith("image/") else ""
        case (
            {"source": {"media_type": str(media_type), "data": str(data)}}  # Anthropic
            | {"mime_type": str(media_type), "base64": str(data)}  # LangChain 1
            | {"mime_type": str(media_type), "data": str(data)}  # LangChain 0.3
            | {"inline_data": {"mime_type": str(media_type), "data": str(data)}}  # Google
            | {"inlineData": {"mimeType": str(media_type), "data": str(data)}}
            | {"type": "image", "mediaType": str(media_type), "image": str(data)}  # AI SDK
            | {"type": "image-data" | "media", "mediaType": str(media_type), "data": str(data)}
            | {"kind": "binary", "media_type": str(media_type), "data": str(data)}  # Pydantic AI
        ) if media_type.startswith("image/"):
            # Pydantic writes bytes in the URL-safe alphabet, which a data URL does not accept.
            return f"data:{media_type};base64,{data.translate(_URL_SAFE_TO_STANDARD)}"
    return ""
