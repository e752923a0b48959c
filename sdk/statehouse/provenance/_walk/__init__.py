"""Follows recorded reads back to the origins and forward to the copies. Start with `walk`."""
