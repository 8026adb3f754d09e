"""The names, settings, scripts and flags of the commits that CHANGELOG.md names as released are still there."""

import importlib
import json
import pickle
import subprocess
import sys
from typing import Any

import pytest

from scape_gasloc._shell_commands import NAMES
from tests.released_api import FILE, ROOT, merge, parameters
from tests.released_scripts import import_script, script_interface
from training.config import Config, dotted
from training.config.presets import PRESETS

RELEASED = json.loads(FILE.read_text())
LISTS = {"settings": set(dotted(Config())), "presets": set(PRESETS), "commands": set(NAMES.values())}


def problems(name: str, thing: Any, before: list[str] | None) -> list[str]:
    """What a call of before would meet now."""
    now = parameters(thing)
    if before is None or now is None:
        return [] if before is now else [f"{name} was {before}, is {now}"]
    known = {parameter.rstrip("=") for parameter in now}
    gone = [] if {"options=", "kwargs="} & set(now) else [p for p in before if p.rstrip("=") not in known]
    needed = [p for p in now if not p.endswith("=") and p not in {old.rstrip("=") for old in before}]
    return [f"{name} has no {p}" for p in gone] + [f"{name} needs {p}" for p in needed]


@pytest.mark.parametrize("module", [key for key, value in RELEASED.items() if isinstance(value, dict)])
def test_released_names_and_parameters_exist(module: str):
    try:
        loaded = importlib.import_module(module)
    except ImportError as error:
        assert error.name is not None and error.name.split(".")[0] not in {
            "training",
            "pallas_kernels",
            "scape_gasloc",
        }
        pytest.skip(f"needs {error.name}")
    found = []
    for name, before in RELEASED[module].items():
        thing = loaded
        try:
            for part in name.split("."):
                thing = getattr(thing, part)
        except AttributeError:
            found.append(f"{name} is gone")
            continue
        found += problems(name, thing, before)
    assert not found


def test_a_lost_parameter_is_found():
    assert problems("f", lambda b, c: 0, ["a", "b"]) == ["f has no a", "f needs c"]


@pytest.mark.parametrize("kind", list(LISTS))
def test_released_settings_presets_and_commands_exist(kind: str):
    assert set(RELEASED[kind]) <= LISTS[kind]


@pytest.mark.parametrize(
    "names",
    [
        "scape_jax._adams.ScaleByAdamSState _all_reduce.AllReduceState _baselines.AllReduceState _baselines.TopKState",
        "scape_jax._demo.DemoState _distributed_lion.DistributedLionState _exchange.StepStats _topk.TopKState",
        "scape_jax._onebit.OneBitState _onebit.LingeringOneBitState _sparseloco.SparseLoCoState _wire.WireBytes",
        "scape_jax._scape.ScaleByScapeState _scape_state.ScaleByScapeState _owner_step.ShardedScapeState",
        "gasloc_jax._baselines.NoLoCoState _gasloc.GaslocState _gasloc.NesterovGossipState _local_step.InnerState",
        "gasloc_jax._worker_round.RoundState _graphs.Graph _topology.Topology",
        "scape_jax._core.adams.ScaleByAdamSState _core.exchange.StepStats _whiten.transformation.WhitenState",
        "scape_jax._scape.state.ScaleByScapeState _scape.state.ShardedScapeState _baselines.topk.TopKState",
        "scape_jax._onebit.state.OneBitState _onebit.state.LingeringOneBitState _baselines.demo.DemoState",
        "scape_jax._baselines.all_reduce.AllReduceState _baselines.distributed_lion.DistributedLionState",
        "scape_jax._baselines.sparseloco.SparseLoCoState _core.wire.WireBytes",
        "gasloc_jax._outer.gasloc.GaslocState _outer.gasloc.NesterovGossipState _outer.baselines.NoLoCoState",
        "gasloc_jax._round.worker_round.RoundState _round.local_step.InnerState _with_gossip.carried.GossipState",
        "gasloc_jax._gossip.graphs.Graph _gossip.topology.Topology _round.adapt.AdaptiveLocalSteps",
        "scape_jax._compress.transformation.CompressState _core.elastic.resize_workers _entry.make_method.make_method",
        "scape_jax._core.overlap.OverlapState",
        "gasloc_jax._with_gossip.state_args.GossipState",
        "scape_jax._step.train_step.TrainStep _step.on_parts.on_parts _step.value_and_grad.value_and_grad",
    ],
)
def test_a_pickled_state_finds_its_class(names: str):
    """People keep optimizer states by pickle, which names the private module that a class had in their release."""
    package, _, rest = names.partition(".")
    for module, name in (word.rsplit(".", 1) for word in rest.split()):
        assert pickle.loads(f"c{package}.{module}\n{name}\n.".encode()).__name__ == name


def test_released_scripts_exist():
    assert not [path for path in RELEASED["scripts"] if not (ROOT / path).is_file()]


# Helpers of the first two releases that the third no longer had. Nothing may be added here.
LOST_BEFORE_95C9835 = {
    "scripts/bench_convergence.py": "PRESETS asked held run_file",
    "scripts/bench_gossip.py": "GOALS",
    "scripts/bench/gossip.py": "GOALS",
    "scripts/chaos.py": "ROOT give_back most_lost note_resumed",
    "scripts/generate.py": "Shown",
    "scripts/plan.py": "INTERRUPTED",
    "scripts/prepare_data.py": "Shown",
    "scripts/sweep.py": "finished",
    "scripts/bench/sweep.py": "finished",
    "scripts/update_api.py": "PACKAGES PAGE VALUES page section sentence",
    "scripts/update_docs.py": "PAGE STUDIES comm_table convergence_table straggler_table",
    "scripts/bench/update_docs.py": "PAGE STUDIES comm_table convergence_table straggler_table peers_table "
    "shared_memory_table sharing_table tables_of update_table",
}


@pytest.mark.parametrize("path", [key for key in RELEASED if key.startswith("scripts/")])
def test_scripts_keep_their_flags_choices_and_names(path: str):
    module, present = import_script(path), set(script_interface(ROOT, path))
    present |= {x for x in RELEASED[path] if hasattr(module, x)}
    if path.endswith("gossip.py"):  # its points are parsed, not listed
        present |= {
            x for x in RELEASED[path] if x.startswith("--points=") and module.parse(x.partition("=")[2])
        }
    if path == "scripts/plan.py":  # it hands this flag to the trainer's parser
        present.add("--config")
    assert set(RELEASED[path]) - present == set(LOST_BEFORE_95C9835.get(path, "").split())


def test_updating_the_record_only_adds():
    old = {"module": {"f": ["a"], "X": None}, "scripts/a.py": ["--flag"]}
    new = {"module": {"f": ["b="]}, "scripts/a.py": []}
    assert merge(old, new) == old | {"module": {"f": ["a", "b="], "X": None}}


def test_an_old_path_is_the_same_module():
    """In a process that knows the old path only; a tokenizer does without grain."""
    code = (
        "import sys; from training.tokenizer import ByteTokenizer; import training.data.tokenizer as new;"
        "assert new.ByteTokenizer is ByteTokenizer and 'grain' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], check=True, cwd=ROOT)
