"""Converts between Python and protobuf: checked requests out, results in. Pure."""
