"""Splits a list of commands into batches."""

import itertools


def splits(length):
    """Every way to split a list of this length into batches."""
    for cuts in itertools.product([False, True], repeat=length - 1):
        boundaries = [0, *[index for index, cut in enumerate(cuts, 1) if cut], length]
        yield list(itertools.pairwise(boundaries))
