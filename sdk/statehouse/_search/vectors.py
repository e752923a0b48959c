"""Exact cosine similarity over 16-bit vectors.

Sums of products of these integers are exact in 64-bit floats, in any order. A score therefore does
not depend on the position of its row, on the BLAS library or on the CPU.
"""

from typing import Any, Final

import numpy as np

from statehouse._values.embedding import COMPONENT_MAX

_COMPONENT_DTYPE: Final = np.dtype("<i2")
_BLOCK_ROWS: Final = 256
"""Rows that are converted to floats at a time, so that they stay in the CPU cache."""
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
    return [row.tobytes() for row in scaled.astype(_COMPONENT_DTYPE)]


def are_alike(first: bytes, second: bytes, dims: int) -> bool:
    """Return whether one model could have computed both, which encode as many vectors."""
    matrices = (np.frombuffer(data, _COMPONENT_DTYPE).reshape(-1, dims) for data in (first, second))
    return all(
        np.array_equal(a, b) or a.astype(np.float64) @ b >= _ALIKE_COSINE * _norm(a) * _norm(b)
        for a, b in zip(*matrices, strict=True)
    )


class VectorIndex:
    """Maps each key to one or more vectors, and scores them against a query."""

    def __init__(self, dims: int) -> None:
        self._dims = dims
        self._matrix = np.zeros((0, dims), _COMPONENT_DTYPE)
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
        for vector in np.frombuffer(data, _COMPONENT_DTYPE).reshape(-1, self._dims):
            row = self._free_rows.pop() if self._free_rows else self._new_row()
            self._matrix[row], self._norms[row], self._row_keys[row] = vector, _norm(vector), key
            rows.append(row)

    def remove(self, key: str) -> None:
        """Remove the vectors of a key, if it has any."""
        for row in self._rows.pop(key, ()):
            self._matrix[row], self._row_keys[row] = 0, None
            self._free_rows.append(row)

    def scores(self, query: bytes) -> dict[str, float]:
        """Return the highest cosine similarity of each key's vectors; 0 for a zero vector."""
        vector = np.frombuffer(query, _COMPONENT_DTYPE).astype(np.float64)
        row_count = len(self._row_keys)
        products = np.empty(row_count)
        for start in range(0, row_count, _BLOCK_ROWS):
            block = slice(start, min(start + _BLOCK_ROWS, row_count))
            products[block] = self._matrix[block].astype(np.float64) @ vector
        cosines = np.clip(products / (self._norms[:row_count] * _norm(vector)), -1, 1).tolist()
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


def _norm(vector: Any) -> float:
    floats = vector.astype(np.float64)
    return float(np.sqrt(floats @ floats)) or 1.0
