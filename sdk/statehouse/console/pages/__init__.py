"""Answers one address each: from the arguments in it to a page."""
