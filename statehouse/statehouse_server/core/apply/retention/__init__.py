"""Trims the history that retention rules no longer keep."""
