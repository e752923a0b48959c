"""Exact cosine similarity over 16-bit vectors, for the node and the client. It imports numpy.

Sums of products of these integers are exact in 64-bit floats, in any order. A score therefore does
not depend on who computes it, on the position of its row, on the BLAS library or on the CPU.
"""

from collections.abc import Sequence
from typing import Any, Final

import numpy as np

COMPONENT_DTYPE: Final = np.dtype("<i2")
_BLOCK_ROWS: Final = 256
"""Rows that are converted to floats at a time, so that they stay in the CPU cache."""


def matrix_of(data: bytes, dims: int) -> Any:
    """Return encoded vectors as rows, without copying them."""
    return np.frombuffer(data, COMPONENT_DTYPE).reshape(-1, dims)


def norms_of(matrix: Any) -> Any:
    """Return the length of each row. A zero vector has 1, so that its similarity is 0."""
    floats = np.asarray(matrix, np.float64)
    return np.maximum(np.sqrt(_row_products(floats, floats)), 1)


class Query:
    """An encoded vector that others are compared with."""

    def __init__(self, data: bytes) -> None:
        self.dims = len(data) // COMPONENT_DTYPE.itemsize
        self._row = matrix_of(data, self.dims).astype(np.float64)
        self._norm = norms_of(self._row)[0]

    def cosines(self, matrix: Any, norms: Any) -> Any:
        """Return the similarity of each row. `norms` are from `norms_of`."""
        products = np.empty(len(matrix))
        for start in range(0, len(matrix), _BLOCK_ROWS):
            block = slice(start, start + _BLOCK_ROWS)
            products[block] = _row_products(np.asarray(matrix[block], np.float64), self._row)
        return np.clip(products / (norms * self._norm), -1, 1)

    def best_cosines(self, groups: Sequence[bytes]) -> list[float]:
        """Return the highest similarity in each group of one or more encoded vectors."""
        floats = matrix_of(b"".join(groups), self.dims).astype(np.float64)
        cosines = self.cosines(floats, norms_of(floats))
        if len(cosines) > len(groups):
            row_bytes = self.dims * COMPONENT_DTYPE.itemsize
            starts = np.cumsum([0, *map(len, groups[:-1])]) // row_bytes
            cosines = np.maximum.reduceat(cosines, starts)
        scores: list[float] = cosines.tolist()
        return scores


def _row_products(first: Any, second: Any) -> Any:
    """Multiply row by row. For a whole matrix, BLAS would keep a thread busy on every core."""
    return (first[:, None, :] @ second[:, :, None]).ravel()
