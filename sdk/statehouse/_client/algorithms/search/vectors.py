"""Encodes vectors, and keeps those of an index. `_shared/selection/cosines.py` scores them."""

from typing import Any, Final

import numpy as np

from statehouse._shared.selection.cosines import COMPONENT_DTYPE, Query, matrix_of, norms_of
from statehouse._values.embedding import COMPONENT_MAX

_ALIKE_COSINE: Final = 0.99
"""Hosted models do not return exactly the same vector for a text each time."""


def quantize(vectors: Any, count: int, dims: int) -> list[bytes]:
    """Encode `count` vectors. Raises ValueError or TypeError if they are not what was expected."""
    matrix = np.asarray(vectors, np.float64)
    if matrix.shape != (count, dims):
        raise ValueError(f"expected {count} with dims={dims}, got the shape {matrix.shape}")
    if not np.isfinite(matrix).all():
        raise ValueError("a component is not a finite number")
    largest = np.abs(matrix).max(axis=1, keepdims=True)
    scaled = np.rint(matrix / np.where(largest, largest, 1) * COMPONENT_MAX)
    return [row.tobytes() for row in scaled.astype(COMPONENT_DTYPE)]


def are_alike(first: bytes, second: bytes, dims: int) -> bool:
    """Return whether one model could have computed both, which encode as many vectors."""
    ours, theirs = matrix_of(first, dims), matrix_of(second, dims)
    return all(
        np.array_equal(a, b) or Query(a.tobytes()).best_cosines([b.tobytes()])[0] >= _ALIKE_COSINE
        for a, b in zip(ours, theirs, strict=True)
    )


class VectorIndex:
    """Maps each key to one or more vectors, and scores them against a query."""

    def __init__(self, dims: int) -> None:
        self._dims = dims
        self._matrix = np.zeros((0, dims), COMPONENT_DTYPE)
        self._norms = np.zeros(0)
        self._row_keys: list[str | None] = []
        """The key of each row that was ever used, or None if the row is free."""
        self._rows: dict[str, list[int]] = {}
        self._free_rows: list[int] = []

    @property
    def size_bytes(self) -> int:
        """The memory of the vectors."""
        return int(self._matrix.nbytes + self._norms.nbytes)

    def add(self, key: str, data: bytes) -> None:
        """Add the encoded vectors of a key that has none."""
        rows = self._rows[key] = []
        matrix = matrix_of(data, self._dims)
        for vector, norm in zip(matrix, norms_of(matrix), strict=True):
            row = self._free_rows.pop() if self._free_rows else self._new_row()
            self._matrix[row], self._norms[row], self._row_keys[row] = vector, norm, key
            rows.append(row)

    def remove(self, key: str) -> None:
        """Remove the vectors of a key, if it has any."""
        for row in self._rows.pop(key, ()):
            self._matrix[row], self._row_keys[row] = 0, None
            self._free_rows.append(row)

    def scores(self, query: bytes) -> dict[str, float]:
        """Return the highest cosine similarity of each key's vectors; 0 for a zero vector."""
        used = slice(len(self._row_keys))
        cosines = Query(query).cosines(self._matrix[used], self._norms[used]).tolist()
        scores: dict[str, float] = {}
        for key, cosine in zip(self._row_keys, cosines, strict=True):
            if key is not None and cosine > scores.get(key, -2):
                scores[key] = cosine
        return scores

    def _new_row(self) -> int:
        row = len(self._row_keys)
        if row == len(self._matrix):
            extra_rows = row // 4 + 16
            self._matrix = np.pad(self._matrix, ((0, extra_rows), (0, 0)))
            self._norms = np.pad(self._norms, (0, extra_rows))
        self._row_keys.append(None)
        return row
