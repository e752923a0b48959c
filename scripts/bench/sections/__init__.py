"""The benchmark's subcommands. `cli.SECTIONS` lists them.

A section defines `measure(run: Run) -> Iterator[Row]`, and `add_arguments(parser)` if it has
options of its own. `ROUNDS` overrides the default number of rounds.
"""
