"""Every module here compiles quickly, and those that train share one text."""

import pytest

from scripts.bench._lib import english
from tests.quick_compile import quick_compile  # noqa: F401
from tests.scape_gasloc.runs_for_tests import write_corpus


@pytest.fixture(scope="session")
def text(tmp_path_factory):
    return write_corpus(tmp_path_factory.mktemp("text"))


@pytest.fixture
def shallow(monkeypatch):
    """The studies unroll their layers, so one layer compiles in half the time."""
    monkeypatch.setitem(english.SHAPES, 0.1, (32, 1))
