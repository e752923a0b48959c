"""The commands, and the parts that belong to one of them. `cli.main` lists them."""
