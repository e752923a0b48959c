"""The OpenAPI 3.1 document, generated from the handlers' types and docstrings."""

import inspect
import json
from functools import cache
from typing import Any, Final, Literal

import msgspec

from statehouse import __version__
from statehouse.gateway import leases
from statehouse.gateway.call import Body, Call, Count
from statehouse.gateway.call_table import CALLS
from statehouse.gateway.errors import ErrorBody
from statehouse.gateway.shapes import Event

Schema = dict[str, Any]

_WATCH: Final = """\
Each server-sent event has one commit as its data, and its commit_ts as its id. A message with only
an id reports progress; one is sent after 15 idle seconds. To resume without gaps or repeats, send
the last id in `Last-Event-ID`. An event of type `error` has an `ErrorBody`, and ends the stream."""

_LEASE: Final = (
    f"Write only while this lease is held, or else fail with `LeaseLost`: `{leases.HEADER_FORM}`,"
    " with URL-encoded names. Separate several by commas."
)


class Health(msgspec.Struct):
    status: Literal["ok"]
    version: str


class WatchQuery(Body):
    """Without `agent_id`, the whole namespace. Without `after`, the watch starts now."""

    agent_id: str = ""
    prefix: str = ""
    after: Count | None = None


@cache
def document_text() -> str:
    """Return the document as it is served and published."""
    return json.dumps(document(), indent=1) + "\n"


def document() -> Schema:
    types = [ErrorBody, Health, Event]
    types += [kind for call in CALLS.values() for kind in (call.request_type, call.response_type)]
    (error, health, event, *schemas), components = msgspec.json.schema_components(
        types, ref_template="#/components/schemas/{name}"
    )
    for component in components.values():
        if description := component.get("description"):
            component["description"] = inspect.cleandoc(description)
    paths = {
        f"/v1/{{namespace}}/{call.name}": {"post": _operation(call, request, response)}
        for call, request, response in zip(CALLS.values(), schemas[::2], schemas[1::2], strict=True)
    }
    paths["/v1/{namespace}/watch"] = {"get": _watch(event)}
    paths["/v1/health"] = {
        "get": {
            "operationId": "health",
            "summary": "Check that the gateway reaches a node that is ready.",
            "security": [],
            "responses": _responses(_json(health)),
        }
    }
    return {
        "openapi": "3.1.0",
        "info": {"title": "Statehouse", "version": __version__},
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "schemas": components,
            "responses": {"Error": {"description": "An error.", "content": _json(error)}},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _operation(call: Call, request: Schema, response: Schema) -> Schema:
    summary, _, description = (inspect.getdoc(call.handler) or "").partition("\n\n")
    parameters = [_NAMESPACE]
    if call.writes:
        parameters.append(_parameter("traceparent", "header", "The span to store with commits."))
        text = (
            "Commit at most once with this key. Send the same one when you retry. A retry key,"
            " `statehouse-retry:COMMIT_TS:UUID`, lasts an hour. Commits, messages and LangGraph"
            " writes with one do not count towards the limit on keys."
            " COMMIT_TS is a recent `Statehouse-Commit-Ts` response header, or 0."
        )
        parameters.append(_parameter("Idempotency-Key", "header", text))
        parameters.append(_parameter(leases.HEADER, "header", _LEASE))
    return {
        "operationId": call.name.replace("/", "_"),
        "tags": [call.name.partition("/")[0]],
        "summary": summary,
        "x-writes": call.writes,
        **({"description": description.strip()} if description else {}),
        "parameters": parameters,
        "requestBody": {"required": True, "content": _json(request)},
        "responses": _responses(_json(response)),
    }


def _watch(event: Schema) -> Schema:
    after = _parameter("after", "query", "Start after this commit_ts. Defaults to now.")
    return {
        "operationId": "watch",
        "tags": ["history"],
        "summary": "Stream commits as they happen.",
        "description": _WATCH,
        "parameters": [
            _NAMESPACE,
            _parameter("agent_id", "query", "Defaults to the whole namespace."),
            _parameter("prefix", "query", "Only operations on keys with this prefix."),
            after | {"schema": msgspec.json.schema(Count)},
            _parameter("Last-Event-ID", "header", "Replaces `after`."),
        ],
        "responses": _responses({"text/event-stream": {"schema": event}}),
    }


def _parameter(name: str, location: str, description: str) -> Schema:
    return {"name": name, "in": location, "description": description, "schema": {"type": "string"}}


def _json(schema: Schema) -> Schema:
    return {"application/json": {"schema": schema}}


def _responses(content: Schema) -> Schema:
    return {
        "200": {"description": "Success.", "content": content},
        "default": {"$ref": "#/components/responses/Error"},
    }


_NAMESPACE: Final = _parameter("namespace", "path", 'Such as "default".') | {"required": True}
