"""The models are held to their references with every optimization; a module asks for less by itself."""

import pytest


@pytest.fixture(autouse=True, scope="module")
def quick_compile() -> None:
    pass
