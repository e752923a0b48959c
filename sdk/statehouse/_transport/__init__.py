"""Carries single calls to single nodes. The only room that imports grpc."""
