"""What the tools for agents share, and their door to the client's private parts.

both_clients, views      write a function once, for the blocking and the asyncio client
batching, progress       split long work into commits, and report how far it is
private_files            write users' data to a file

The other modules have the calls that only the tools use, by subject: `cluster`, `reading`,
`selecting`, `transactions`, `repeats`, `approved`, `erasing` and `reruns`. `client.tooling` has
public ones.
"""
