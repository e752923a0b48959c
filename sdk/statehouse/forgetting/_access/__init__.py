"""Answers an access request: writes a copy of what `forget` would erase."""
