"""Runs past steps again, on the checkpoint and the memories that they had. Start at `steps.py`."""
