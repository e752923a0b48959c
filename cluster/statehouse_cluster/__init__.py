"""Raft consensus for Statehouse: a replicated log built on pysyncobj's election and commit core.

This package knows nothing about keys, values or gRPC. `consensus.Consensus` is the entry point;
`interfaces` defines the state machine protocol and the types that callers receive.
"""
