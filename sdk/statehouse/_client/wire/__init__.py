"""Converts between Python and protobuf: validates requests and decodes responses. No I/O."""
