"""The standard encoders in whose output a search must find a text."""

import base64
import html
import json
import pickle
from urllib.parse import quote

from msgspec import msgpack

ENCODERS = {
    "utf-8": str.encode,
    "json": lambda text: json.dumps(text, ensure_ascii=False).encode(),
    "ascii json": lambda text: json.dumps(text).encode(),
    "nested json": lambda text: json.dumps(json.dumps({"a": json.dumps([text])})).encode(),
    "msgpack": lambda text: msgpack.encode([msgpack.Ext(5, msgpack.encode({"content": text}))]),
    "pickle": pickle.dumps,
    "percent": lambda text: quote(text).encode(),
    "html": lambda text: html.escape(text).encode("ascii", "xmlcharrefreplace"),
    "html in json": lambda text: json.dumps(html.escape(text)).replace("&", "\\u0026").encode(),
    "base64": lambda text: json.dumps([base64.b64encode(text.encode()).decode()]).encode(),
    "url-safe base64": lambda text: base64.urlsafe_b64encode(json.dumps(text).encode()),
    "mime base64": lambda text: json.dumps(base64.encodebytes(text.encode()).decode()).encode(),
    "base64 in msgpack": lambda text: msgpack.encode(base64.b64encode(text.encode()).decode()),
    "msgpack in base64": lambda text: base64.b64encode(msgpack.encode({"a": [1, text]})),
}
