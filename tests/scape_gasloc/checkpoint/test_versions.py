"""A checkpoint of one line of JAX and Python goes on under the other: each line has written one, by checkpoints/write.py."""

import json
import shutil

import pytest

from scape_gasloc import config as settings
from scape_gasloc.checkpoint import Checkpoints, runs
from scape_gasloc.checkpoint._integrity import FILE
from scape_gasloc.train import build, restore
from tests.scape_gasloc.checkpoint.checkpoints.write import FOLDER, MORE, STEP, TOKENS, sums
from tests.scape_gasloc.runs_for_tests import advance, write_corpus

LINES = ("jax0.10", "jax0.12")


def config_of(line, corpus):
    places = {"run.folder": "", "data.source": str(corpus)}
    return settings.update(runs.load_config(FOLDER / line), places)


def expected_of(line):
    return json.loads((FOLDER / line / "expected.json").read_text())


@pytest.fixture(scope="module")
def corpus(tmp_path_factory):
    return write_corpus(tmp_path_factory.mktemp("corpus"), tokens=TOKENS)


@pytest.fixture(scope="module")
def setup(corpus):
    return build(config_of(LINES[0], corpus))


@pytest.mark.parametrize("line", LINES)
def test_checkpoint_resumes_under_the_other_jax_version(line, setup, tmp_path):
    folder, expected, notes = tmp_path / "run", expected_of(line), []
    shutil.copytree(FOLDER / line, folder)
    assert (folder / "checkpoints" / str(STEP) / FILE).is_file()
    with Checkpoints(folder) as checkpoints:
        state = restore(setup, checkpoints, notes.append)
    assert state.step == STEP and not notes
    assert state.loader.get_state().items() >= expected["data"].items()
    assert sums(state) == expected["arrays"]
    losses = advance(setup, state, MORE)
    state.loader.close()
    assert losses == pytest.approx(expected["losses"], rel=1e-5)
