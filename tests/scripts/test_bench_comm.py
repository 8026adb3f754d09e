"""comm.py on two real processes with links of a known speed, small, and its twin without messages."""

import json

import jax
import numpy as np
import pytest
from jax.sharding import AxisType

import scape_jax
from scape_gasloc.simulate import METHODS
from scripts.bench._comm.programs import without_messages
from tests.helpers import long
from tests.scripts.benches import need_links, run_bench

OPTIONS = ["--million", "0.05", "--rows", "1", "--local-steps", "2", "--workers", "2", "--cell-secs", "0.2"]
CHOSEN = ["adams", "scape_d0.1_bitmap", "gasloc_1peer"]


@long
def test_two_process_bench_counts_the_predicted_bytes(tmp_path):
    """Every figure is there, and the interface counts the bytes that the closed form says, plus headers."""
    need_links()
    options = [*OPTIONS, "--cache", tmp_path / "cache", "--methods", *CHOSEN, "--speeds", "20"]
    assert "| 20 | adams |" in run_bench("comm", tmp_path, *options)
    result = json.loads((tmp_path / "comm.json").read_text())
    assert [c["method"] for c in result["cells"]] == CHOSEN
    for cell in result["cells"]:
        # Few bytes, so the meeting before them weighs, and so does what is on its way when the counters are read.
        assert -0.05 < cell["excess_bytes_fraction"] < 0.2, cell
        assert cell["step_secs"] > 0.9 * cell["bytes_per_step"] * 8 / cell["bandwidth"]
        parts = cell["compute_secs"] + cell["update_secs"] + cell["exposed_secs"]
        assert parts == pytest.approx(cell["step_secs"]) and cell["compute_secs"] > 0
    dense, scape, gossip = result["cells"]
    assert scape["bytes_per_step"] < dense["bytes_per_step"] / 3 and gossip["steps"] == 2

    before = (tmp_path / "comm.json").stat().st_mtime_ns
    assert "cells of other settings" in run_bench("comm", tmp_path, *options, "--rows", "2", code=2)
    assert (tmp_path / "comm.json").stat().st_mtime_ns == before


@long
def test_twin_without_messages_has_all_the_rest():
    """Same parameters in, no collective, and as much arithmetic as the step itself."""
    mesh = jax.make_mesh((4,), ("data",), axis_types=(AxisType.Auto,), devices=jax.devices()[:4])
    params = {"w": np.ones((64, 1024), np.float32), "b": np.zeros(8, np.float32)}
    loss = lambda params, x: (x @ params["w"]).mean() + params["b"].sum()  # noqa: E731

    def lowered():
        step = scape_jax.make_train_step(loss, METHODS["scape_d0.01_index"].make(), mesh)
        state = step.init(step.place(params))
        return lambda: step.lower(
            step.place(params), state, np.ones((8, 64), np.float32), final=True
        ).as_text()

    with_messages, without = lowered(), lowered()
    whole = with_messages()
    with without_messages(4):
        alone = without()
    count = lambda text, word: text.count(f"stablehlo.{word}")  # noqa: E731
    for word in ("all_reduce", "all_gather"):
        assert count(alone, word) == 0 < count(whole, word)
    for word in ("dot_general", "sqrt", "while", "divide", "select", "gather"):
        assert count(alone, word) == count(whole, word), word
