"""What a namespace stores about all its threads: its answer tools, and the words traced in it."""
