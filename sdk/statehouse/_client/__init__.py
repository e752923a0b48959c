"""The database's client. It knows no framework, and nothing of the tools for agents.

A call travels down these packages, and each imports only from those below it:

    aio, blocking     the public classes. `blocking` is generated from `aio`
    calls             the logic of each call, written once for both
    session, wire     choosing a node and retrying; messages to and from models
    algorithms        merging, ranking, verifying and diagnosing, without I/O
    transport         one attempt at one node: gRPC, the fast path or the local socket
"""
