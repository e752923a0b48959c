"""Message classes for the subset of etcd's v3 API that the benchmark uses.

Calling the gRPC API directly avoids charging etcd for the overhead of a third-party Python client.
Field numbers come from etcd's `rpc.proto` and `kv.proto`; protobuf skips the omitted fields.
"""

from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

_Field = descriptor_pb2.FieldDescriptorProto

_SCALARS = {
    "bytes": _Field.TYPE_BYTES,
    "string": _Field.TYPE_STRING,
    "int64": _Field.TYPE_INT64,
    "uint64": _Field.TYPE_UINT64,
}

# Each field is "type name number"; a leading "*" means repeated.
_MESSAGES = {
    "ResponseHeader": ("uint64 member_id 2", "int64 revision 3"),
    "KeyValue": ("bytes key 1", "int64 mod_revision 3", "bytes value 5"),
    "PutRequest": ("bytes key 1", "bytes value 2"),
    "PutResponse": ("ResponseHeader header 1",),
    "RangeRequest": ("bytes key 1", "bytes range_end 2", "int64 revision 4"),
    "RangeResponse": ("ResponseHeader header 1", "*KeyValue kvs 2"),
    "StatusRequest": (),
    "StatusResponse": ("ResponseHeader header 1", "string version 2", "uint64 leader 4"),
}

PUT = "/etcdserverpb.KV/Put"
RANGE = "/etcdserverpb.KV/Range"
STATUS = "/etcdserverpb.Maintenance/Status"


def _classes() -> dict[str, Any]:
    file = descriptor_pb2.FileDescriptorProto(
        name="bench_etcd.proto", package="bench_etcd", syntax="proto3"
    )
    for message, fields in _MESSAGES.items():
        descriptor = file.message_type.add(name=message)
        for declaration in fields:
            kind, name, number = declaration.split()
            label = _Field.LABEL_REPEATED if kind.startswith("*") else _Field.LABEL_OPTIONAL
            field = descriptor.field.add(name=name, number=int(number), label=label)
            kind = kind.removeprefix("*")
            if kind in _SCALARS:
                field.type = _SCALARS[kind]
            else:
                field.type, field.type_name = _Field.TYPE_MESSAGE, f".bench_etcd.{kind}"
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return {
        name: message_factory.GetMessageClass(pool.FindMessageTypeByName(f"bench_etcd.{name}"))
        for name in _MESSAGES
    }


_CLASSES = _classes()
PutRequest: Any = _CLASSES["PutRequest"]
PutResponse: Any = _CLASSES["PutResponse"]
RangeRequest: Any = _CLASSES["RangeRequest"]
RangeResponse: Any = _CLASSES["RangeResponse"]
StatusRequest: Any = _CLASSES["StatusRequest"]
StatusResponse: Any = _CLASSES["StatusResponse"]


def unary(channel: Any, path: str, request: Any, response: Any) -> Any:
    """Return a stub for a unary method on a grpc or grpc.aio channel."""
    return channel.unary_unary(
        path,
        request_serializer=request.SerializeToString,
        response_deserializer=response.FromString,
    )
