"""The token files are shared, so no test may write into their folders."""

import pytest

from scape_gasloc.launch import Cluster
from tests.scape_gasloc.runs_for_tests import write_corpus


@pytest.fixture(scope="session")
def corpus(tmp_path_factory):
    return write_corpus(tmp_path_factory.mktemp("corpus"))


@pytest.fixture(scope="session")
def byte_corpus(tmp_path_factory):
    return write_corpus(tmp_path_factory.mktemp("corpus"), vocab_size=257, tokenizer="byte")


@pytest.fixture(scope="module")
def why_not():
    """Why this machine makes no namespaces; "" if it does."""
    with Cluster(1) as cluster:
        return "" if cluster.shaped else cluster.note
