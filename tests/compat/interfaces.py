"""Describes the public interfaces as lines of text. A compatible change only adds lines.

`python -m tests.compat.interfaces` prints them.
"""

import re
from collections.abc import Iterator
from pathlib import Path

from google.protobuf import descriptor_pb2, descriptor_pool
from statehouse.gateway import openapi
from statehouse_proto import services

import statehouse
from tests.compat import operations, signatures

_Field = descriptor_pb2.FieldDescriptorProto
_TYPESCRIPT = Path(__file__).parents[2] / "sdk/typescript/src"
_REQUIRES = " requires "


def describe() -> list[str]:
    python = [f"python {name}" for name in statehouse.__all__]
    programs = (*signatures.describe(), *operations.describe())
    return sorted({*_grpc(), *_http(), *_typescript(), *python, *programs})


def breaking_changes(frozen: list[str], current: list[str]) -> list[str]:
    """Return what a client of the frozen interfaces could no longer rely on."""
    removed = sorted(line for line in set(frozen) - set(current) if _REQUIRES not in line)
    # The exception to the rule: an existing request, function or command may lose required
    # parameters, but not gain them.
    existing = {line.partition(": ")[0] for line in frozen}
    required = sorted(
        line
        for line in set(current) - set(frozen)
        if _REQUIRES in line and line.partition(_REQUIRES)[0] in existing
    )
    return [f"removed or changed: {line}" for line in removed] + [f"new: {x}" for x in required]


def _typescript() -> Iterator[str]:
    for index in _TYPESCRIPT.rglob("index.ts"):
        module = index.parent.relative_to(_TYPESCRIPT).as_posix()
        for names in re.findall(r"^export (?:type )?\{(.*?)\}", index.read_text(), re.M | re.S):
            yield from (
                f"typescript {module} {name}" for name in re.findall(r"(\w+)\s*(?:,|$)", names)
            )


def _http() -> Iterator[str]:
    document = openapi.document()
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            name = f"http {method.upper()} {path}"
            for parameter in operation.get("parameters", ()):
                yield from _schema(
                    f"{name} {parameter['in']} {parameter['name']}", parameter["schema"]
                )
            bodies = {
                "request": operation.get("requestBody"),
                "response": operation["responses"]["200"],
            }
            for role, body in bodies.items():
                for media_type, content in body["content"].items() if body else ():
                    yield from _schema(f"{name} {role} {media_type}", content["schema"])
    for name, schema in document["components"]["schemas"].items():
        yield from _schema(f"http {name}", schema)


def _schema(name, schema) -> Iterator[str]:
    if "$ref" in schema:
        yield f"{name}: {schema['$ref'].rpartition('/')[2]}"
    elif "anyOf" in schema:
        for option in schema["anyOf"]:
            yield from _schema(name, option)
    elif "enum" in schema:
        yield from (f"{name}: {value!r}" for value in schema["enum"])
    else:
        yield f"{name}: {schema.get('type', 'any')}"
    # Only requests reject unknown fields.
    verb = _REQUIRES if schema.get("additionalProperties") is False else " always has "
    yield from (f"{name}{verb}{field}" for field in schema.get("required", ()))
    parts = {f".{field}": part for field, part in schema.get("properties", {}).items()}
    parts |= {f"[{index}]": part for index, part in enumerate(schema.get("prefixItems", ()))}
    parts |= {"[]": schema.get("items"), ".*": schema.get("additionalProperties")}
    for suffix, part in parts.items():
        if isinstance(part, dict):
            yield from _schema(name + suffix, part)


def _grpc() -> Iterator[str]:
    names = [name for constant, name in vars(services).items() if constant.endswith("_SERVICE")]
    files = {descriptor_pool.Default().FindServiceByName(name).file for name in names}
    for file in files.union(*(file.dependencies for file in files)):
        proto = descriptor_pb2.FileDescriptorProto.FromString(file.serialized_pb)
        if not proto.package.startswith("statehouse"):
            continue
        yield from _types(proto.package, proto.message_type, proto.enum_type)
        for service in proto.service:
            for method in service.method:
                request = "stream " * method.client_streaming + method.input_type
                response = "stream " * method.server_streaming + method.output_type
                yield f"grpc {proto.package}.{service.name}/{method.name}: {request} -> {response}"


def _types(scope, messages, enums) -> Iterator[str]:
    for enum in enums:
        for value in enum.value:
            yield f"grpc {scope}.{enum.name}.{value.name} = {value.number}"
    for message in messages:
        name = f"{scope}.{message.name}"
        yield from _types(name, message.nested_type, message.enum_type)
        for field in message.field:
            kind = field.type_name or _Field.Type.Name(field.type).removeprefix("TYPE_").lower()
            if field.label == _Field.LABEL_REPEATED:
                kind = f"repeated {kind}"
            if field.HasField("oneof_index"):
                kind += f" in {message.oneof_decl[field.oneof_index].name}"
            yield f"grpc {name}.{field.name} = {field.number}: {kind}"


if __name__ == "__main__":
    print("\n".join(describe()))
