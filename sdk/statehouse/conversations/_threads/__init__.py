"""Lists, reads and searches the threads of all frameworks."""
