"""Finds words and sentences in a text."""
