"""Backpressure: bounds a server's memory and shares its CPU time, regardless of load."""
