"""Fixtures for tests that run scripted scenarios."""

import logging

import pytest


@pytest.fixture(autouse=True)
def _quiet():
    """Silence the errors that pysyncobj logs during these scenarios."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


@pytest.fixture
def make_cluster():
    """Return a factory for scripted clusters, and close them after the test."""
    clusters = []

    def create(cluster_type, names, **settings):
        clusters.append(cluster_type(names, **settings))
        return clusters[-1]

    yield create
    for cluster in clusters:
        cluster.close()
