"""What keeps a server within its memory and its time, however many ask."""
