"""What the tools for agents share, and their door to the client's private parts.

both_clients, views    write a function once, for the blocking and the asyncio client
calls                  the calls that the public client does not offer
batching, progress     split long work into commits, and report how far it is
"""
