"""Damages a database as a failing disk does."""

from pathlib import Path


def flip_bit(file: Path, offset: int) -> None:
    """Change the file in place, so that its hard links change too."""
    with file.open("r+b") as out:
        out.seek(offset)
        byte = out.read(1)[0]
        out.seek(offset)
        out.write(bytes([byte ^ 1]))


def corrupt_largest_table(directory: Path) -> Path:
    """Flip a bit in the first data block of the largest table below `directory`."""
    table = max(directory.rglob("*.sst"), key=lambda path: path.stat().st_size)
    flip_bit(table, 10)
    return table
