"""Pickles name the private module that a class had in their release."""

import io
import pickle

import pytest

import gasloc_jax
import scape_jax


def load(module, name):
    return scape_jax.Unpickler(io.BytesIO(f"c{module}\n{name}\n.".encode())).load()


@pytest.mark.parametrize(
    "names",
    [
        "scape_jax._adams.ScaleByAdamSState _all_reduce.AllReduceState _baselines.AllReduceState _baselines.TopKState",
        "scape_jax._demo.DemoState _distributed_lion.DistributedLionState _exchange.StepStats _topk.TopKState",
        "scape_jax._onebit.OneBitState _onebit.LingeringOneBitState _sparseloco.SparseLoCoState _wire.WireBytes",
        "scape_jax._scape.ScaleByScapeState _scape_state.ScaleByScapeState _owner_step.ShardedScapeState",
        "gasloc_jax._baselines.NoLoCoState _gasloc.GaslocState _gasloc.NesterovGossipState _local_step.InnerState",
        "gasloc_jax._worker_round.RoundState _graphs.Graph _topology.Topology",
        "gasloc_jax._round.worker_round.RoundState _round.local_step.InnerState _with_gossip.carried.GossipState",
        "gasloc_jax._gossip.graphs.Graph _gossip.topology.Topology _round.adapt.AdaptiveLocalSteps",
        "scape_jax._compress.transformation.CompressState _core.elastic.resize_workers _entry.make_method.make_method",
        "scape_jax._step.train_step.TrainStep _step.on_parts.on_parts _step.value_and_grad.value_and_grad",
    ],
)
def test_a_pickled_state_finds_its_class(names: str):
    package, _, rest = names.partition(".")
    for module, name in (word.rsplit(".", 1) for word in rest.split()):
        assert load(f"{package}.{module}", name).__name__ == name


def test_a_class_is_not_taken_from_another_package():
    assert load("gasloc_jax._gasloc", "GaslocState") is gasloc_jax.GaslocState
    with pytest.raises(ModuleNotFoundError, match="mine"):
        load("mine", "GaslocState")
    with pytest.raises(ModuleNotFoundError, match="_gasloc"):
        load("gasloc_jax._gasloc", "CompressState")


def test_the_states_of_the_last_release_need_only_pickle():
    """So the modules that define them stay where they are."""
    states = {
        "scape_jax": """_core.adams.ScaleByAdamSState _core.exchange.StepStats _core.overlap.OverlapState
            _whiten.transformation.WhitenState _compress.transformation.CompressState _scape.state.ScaleByScapeState
            _scape.state.ShardedScapeState _onebit.state.OneBitState _onebit.state.LingeringOneBitState
            _baselines.topk.TopKState _baselines.demo.DemoState _baselines.all_reduce.AllReduceState
            _baselines.distributed_lion.DistributedLionState _baselines.sparseloco.SparseLoCoState""",
        "gasloc_jax": """_outer.gasloc.GaslocState _outer.gasloc.NesterovGossipState _outer.baselines.NoLoCoState
            _round.worker_round.RoundState _round.local_step.InnerState _with_gossip.state_args.GossipState""",
    }
    for package, names in states.items():
        for module, name in (word.rsplit(".", 1) for word in names.split()):
            assert pickle.loads(f"c{package}.{module}\n{name}\n.".encode()).__name__ == name
