"""Sends one attempt of a call to one node. The only package that imports grpc."""
