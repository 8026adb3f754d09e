"""Two real processes train in rounds over loopback: a slow one takes fewer steps, a text that ends stops nobody, and from
the command line one of them writes.
"""

import json
import math

import numpy as np
import pytest

from scape_gasloc.config import update
from scape_gasloc.data._loader import make_loader
from scape_gasloc.data.token_file import open_tokens, write_tokens
from scape_gasloc.distributed import join
from scape_gasloc.report import metrics
from scape_gasloc.train.mesh import prepare_devices
from tests.helpers import long
from tests.scape_gasloc.distributed.rounds_process import BOUNDS, PROCESSES, STEPS, settings_of
from tests.scape_gasloc.runs_for_tests import BITS, free_port, options, tiny, together, write_corpus

LENGTH, WINDOWS = 32, 11  # five batches of two sequences an epoch: it ends in every other round of three


@pytest.fixture(scope="module")
def corpus(tmp_path_factory):
    folder = tmp_path_factory.mktemp("corpus")
    ids = np.random.default_rng(0).integers(0, 61, WINDOWS * LENGTH + 1)
    for name in ("train", "validation"):
        write_tokens(folder / f"{name}.tokens", [ids], 61, "test")
    return folder


@pytest.fixture(scope="module")
def ended(corpus, tmp_path_factory):
    """What both processes wrote."""
    out, port = tmp_path_factory.mktemp("out"), free_port()
    processes = range(PROCESSES)
    found = together(
        *(["tests.scape_gasloc.distributed.rounds_process", port, index, corpus, out] for index in processes)
    )
    assert [code for code, _, _ in found] == [0] * PROCESSES, found
    return [
        (json.loads((out / f"{index}.json").read_text()), np.load(out / f"{index}.npz"))
        for index in processes
    ]


@long
def test_slow_process_takes_fewer_steps(ended):
    """Both choose the same from what both measured; a process that asked its own clock alone would wait forever."""
    (one, _), (two, _) = ended
    assert one | {"rounds": []} == two
    fast, slow = one["state"]["local_steps"]
    assert BOUNDS["outer.fewest_steps"] <= slow < fast <= BOUNDS["outer.local_steps"]
    assert any(text.startswith("local steps of the workers: [3, 3] -> ") for text in one["told"])
    rounds = one["rounds"]
    assert [r["step"] for r in rounds] == [*range(3, STEPS, 3), STEPS]
    # Five timed rounds after the one that compiles, and then fewer steps of the slow one, but for the last round of one.
    assert [r["local_steps"] for r in rounds[:6]] == [[3, 3]] * 6
    assert all(r["local_steps"][1] < 3 for r in rounds[6:]) and rounds[-1]["local_steps"] == [1, 1]
    assert "local_secs" not in rounds[0]
    own, waited = (np.sum([r[name] for r in rounds[1:6]], axis=0) for name in ("local_secs", "exchange_secs"))
    assert own[1] > own[0] and waited[1] < waited[0]  # each worker's own time, and the fast one waits
    assert one["finite"] and all(math.isfinite(r["loss"]) and r["skipped"] == 0 for r in rounds)


@long
def test_text_that_ends_inside_a_round_stops_nobody(ended, corpus):
    """Case 14: the next epoch begins, at the same step everywhere, and each process reads rows of its own."""
    config = settings_of(corpus)
    loader = make_loader(
        open_tokens(corpus / "train.tokens"),
        global_batch=2,
        length=LENGTH,
        seed=config.run.seed,
        num_workers=2,
    )
    assert loader.batches_per_epoch == 5
    for number, r in enumerate(ended[0][0]["rounds"]):
        whole = [next(loader)["tokens"] for _ in range(max(r["local_steps"]))]
        for worker, (_, read) in enumerate(ended):
            np.testing.assert_array_equal(read[str(number)][: len(whole), 0], [x[worker] for x in whole])
    assert loader.step >= 6 * 5 and [found["position"] for found, _ in ended] == [loader.step] * 2
    loader.close()


def group(count=PROCESSES):
    port = free_port()
    return [
        {"JAX_COORDINATOR_ADDRESS": f"127.0.0.1:{port}", "JAX_NUM_PROCESSES": str(count), "JAX_PROCESS_ID": str(index)}
        for index in range(count)
    ]  # fmt: skip


@long
def test_two_processes_write_each_record_once(corpus, tmp_path):
    """One of them writes: each record stands once, in one run's folder; the slow one's worker takes fewer steps."""
    changes = {"run.steps": 21, "eval.every": 12, "checkpoint.every": 12, "log.tensorboard": True}
    command = [
        "tests.scape_gasloc.distributed.pretrain_process",
        *options(update(settings_of(corpus), changes)),
    ]
    (first, told, errors), (second, silent, other_errors) = together(
        command, command, variables=group(), cwd=tmp_path
    )
    assert first == second == 0, errors + other_errors
    assert silent == "" and "[Gloo]" not in told  # which is printed below JAX
    assert "Traceback" not in errors + other_errors
    assert {folder.name for folder in (tmp_path / "runs").iterdir()} - {".compiled"} == {"tiny-1"}
    folder = tmp_path / "runs" / "tiny-1"
    records = metrics.read(folder)
    logged, checked = ([r for r in records if name in r] for name in ("loss", "validation_loss"))
    assert [r["step"] for r in logged] == list(range(3, 22, 3)) and [r["step"] for r in checked] == [12, 21]
    fast, slow = logged[-1]["local_steps"]
    assert 1 <= slow < fast <= 3 and f"{slow} to {fast} local steps" in told
    assert len(list((folder / "tensorboard").iterdir())) == 1
    assert told.count("report: ") == 1 and told.count("Summary") == 1
    assert json.loads((folder / "summary.json").read_text())["local_steps"] == [fast, slow]
    assert sorted(path.name for path in (folder / "checkpoints").iterdir()) == ["12", "21"]


@long
@pytest.mark.parametrize("overlap", [False, True], ids=["plain", "overlap"])
def test_bits_in_two_processes_learn_as_in_one_and_export(tmp_path, overlap):
    bits = BITS | {"optimizer.overlap": overlap, "mesh.data": 2}
    config = tiny(write_corpus(tmp_path, vocab_size=257, tokenizer="byte"), **bits, model__vocab_size=257)
    train = lambda name: ["scape_gasloc", "train", *options(config), "--run.folder", tmp_path / name]  # noqa: E731
    ended = together(train("two"), train("two"), variables=group())
    ended += together(train("one"), variables=[{}])
    ended += together(
        ["scape_gasloc", "export", tmp_path / "two", "--out", tmp_path / "model"], variables=[{}]
    )
    assert [code for code, _, _ in ended] == [0] * 4, ended
    two, one = (metrics.series(metrics.read(tmp_path / name), "loss")[1] for name in ("two", "one"))
    assert two[-1] < two[0] and two == pytest.approx(one, rel=1e-3)
    assert (tmp_path / "model" / "model.safetensors").exists()


def test_batch_script_without_srun_is_one_process(corpus):
    """A batch script of a Slurm job with several tasks is one process: srun makes the others."""
    slurm = {"SLURM_JOB_ID": "7", "SLURM_NTASKS": "2", "SLURM_PROCID": "0", "SLURM_LOCALID": "0"}
    assert (
        join({})
        == join(slurm)
        == join(slurm | {"SLURM_STEP_NODELIST": "a", "SLURM_STEP_NUM_TASKS": "1"})
        == 1
    )
    with pytest.raises(ValueError, match=r"mesh.worker must be divisible by the processes, 2, got 3\. Use 4"):
        prepare_devices(1, "cpu", islands=3, processes=2)


@long
def test_a_late_worker_holds_back_only_its_peer_and_the_log_stays_complete(corpus, tmp_path):
    changes = {"mesh.worker": 3, "data.global_batch": 3, "outer.adapt": False, "outer.fewest_steps": 1}
    changes |= {
        "run.steps": 18,
        "run.compare_every": 3,
        "log.every": 3,
        "eval.every": 0,
        "checkpoint.every": 0,
    }
    command = [
        "tests.scape_gasloc.distributed.late_process",
        "train",
        *options(update(settings_of(corpus), changes)),
    ]
    ended = together(*[command] * 3, variables=group(3), cwd=tmp_path)
    assert [code for code, _, _ in ended] == [0] * 3, ended
    logged = [r for r in metrics.read(tmp_path / "runs" / "tiny-1") if "loss" in r]
    assert [r["step"] for r in logged] == list(range(3, 19, 3))
    assert all(
        len(r["exchange_secs"]) == 3 and r["loss_worker_min"] < r["loss_worker_max"] for r in logged[1:]
    )
