# Generated from aio/__init__.py by scripts/tools/generate_sync.py; do not edit.
"""The blocking client."""
