"""What the ranks of test_torch_hook.py run. Each case raises if the hook is wrong. Nothing here imports JAX."""

import copy
import io
import os
import pickle
import random
import re
import runpy
import threading
import time
from datetime import timedelta
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_wrapper
from torch.nn.parallel import DistributedDataParallel

from examples import torch_hook
from examples.torch_hook import CompressState, average_gradients, compress_hook
from tests.scape_jax.compress_cases import assert_nearly_all_close, gradients
from tests.torch_hook_recipes import train_by_recipe

# By its path, since its package imports JAX.
Reference = runpy.run_path(str(Path(__file__).parents[1] / "tests/reference/compress.py"))["Compress"]


def main(rank, ranks, folder, case, arguments):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    os.chdir(folder)
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{folder}/store", timedelta(seconds=280), ranks, rank)
    globals()[case](*arguments)
    dist.barrier()


class Given(nn.Module):
    """Has a loss whose gradients are its arguments."""

    def __init__(self, *shapes):
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(shape) for shape in shapes)

    def forward(self, *grads):
        return sum((x * grad).sum() for x, grad in zip(self.weights, grads, strict=True))


def hooked(module, state=None, hook=compress_hook, **options):
    model = DistributedDataParallel(module, **options)
    model.register_comm_hook(state or CompressState(overlap=True), hook)
    return model


def layers():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(64, 64) for _ in range(5)))


def draw(step, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(8 * step + dist.get_rank()))


def backward(model, *inputs):
    model.zero_grad()
    model(*inputs).sum().backward()
    return [x.grad.clone() for x in model.parameters()]


def gather(x, group=None):
    parts = [x.new_empty(x.shape) for _ in range(dist.get_world_size(group))]
    dist.all_gather(parts, x.contiguous(), group)
    return torch.stack(parts)


def assert_replicated(x):
    assert len({part.float().numpy().tobytes() for part in gather(x)}) == 1


def assert_equal(actual, desired):
    torch.testing.assert_close(actual, desired, rtol=0, atol=0)


def error(actual, desired):
    return float((actual - desired).norm() / desired.norm())


def matches_reference(shape, bits, compiled=False):
    """Each step starts from the hook's state, since a code that falls on the other side would lead the two apart."""
    rank, workers, sides = dist.get_rank(), dist.get_world_size(), (shape[0], int(np.prod(shape[1:])))
    stack = workers, 1, max(sides), min(sides)
    state, reference, steps = (
        CompressState(bits, compiled=compiled),
        Reference(stack, bits),
        gradients(stack, 22),
    )
    model, reference.blocks = hooked(Given(shape), state), workers
    steps[..., 5, :] = 0
    steps[:12, ..., 3] *= 1e-3
    steps[4] *= 100
    steps[7, 1, 0, 2, 1], steps[7, 0, 0, 9, 4], steps[9, 0, 0, 1, 1] = np.inf, np.nan, 2.0**57
    steps[10:, ..., 6, :] *= 1e-4  # inactive at first, since the bases still have it

    def orient(x):
        return x.mT if sides[0] < sides[1] else x

    for grads in steps:
        (mean,) = backward(model, orient(torch.tensor(grads[rank, 0])).reshape(shape))
        mean, wanted, saved = orient(mean.view(sides)).numpy(), reference.step(grads)[0], state.state_dict()
        ((residual, z, y),) = saved["matrices"].values()
        residuals = gather(residual * saved["keep_residual"])[:, None].double().numpy()
        assert_nearly_all_close(mean, wanted)
        np.testing.assert_array_equal(mean.any(1), wanted.any(1))
        assert_nearly_all_close(residuals, reference.residual)
        assert_nearly_all_close(residuals[..., ~mean.any(1), :], reference.residual[..., ~mean.any(1), :])
        assert float(saved["peak_norm"]) == pytest.approx(reference.usual_norm, rel=1e-5)
        assert_replicated(torch.tensor(mean))
        for own, theirs in ((z.numpy(), reference.across), (y.numpy(), reference.down)):
            assert np.linalg.norm(own - theirs) <= 0.02 * np.linalg.norm(theirs)
            theirs[:] = own
        reference.residual = residuals
    assert state._compiled == compiled


def falls_back_to_eager():
    wanted = backward(hooked(layers()), draw(0, 8, 64))
    torch.compile = lambda *_, **__: mock.Mock(side_effect=RuntimeError("no compiler"))
    with pytest.warns(UserWarning, match="eagerly: no compiler") as caught:
        assert_equal(backward(hooked(layers(), CompressState(compiled=True)), draw(0, 8, 64)), wanted)
    assert len(caught) == 1


def slices_lose_nothing():
    torch_hook._STACK_ENTRIES, torch_hook._CHUNK_ENTRIES = 2048, 4096
    shapes = (301, 33), (33, 301), (2, 70, 40), (16, 8, 3, 3), (5001,), (900, 3), ()
    model, grads = hooked(Given(*shapes)), [draw(0, *shape) for shape in shapes]
    means = [gather(x).mean(0) for x in grads]
    steps = [backward(model, *(x * (step == 0) for x in grads)) for step in range(12)]
    torch.testing.assert_close(steps[0][4:], means[4:])
    for mean, sent in zip(means[:4], zip(*steps, strict=True), strict=False):
        assert 0.1 < error(sent[0], mean) < 0.6 and error(sum(sent), mean) < 0.01


def fused_experts_equal_separate_ones(count):
    state = CompressState()
    fused, apart = hooked(Given((count, 128, 256)), state), hooked(Given(*[(128, 256)] * count))
    for step in range(3):
        grads = draw(step, count, 128, 256)
        assert_nearly_all_close(backward(fused, grads)[0].numpy(), np.stack(backward(apart, *grads)))
    assert 2 < 8 * state.sent_bytes / (3 * grads.numel()) < 3


def counter_matches_the_kernel():
    state = CompressState()
    model, grad = hooked(Given((512, 512)), state), draw(0, 512, 512)
    before = kernel_count("io", "wchar")
    backward(model, grad)
    dist.barrier()
    assert state.sent_bytes == pytest.approx(kernel_count("io", "wchar") - before, rel=0.03)


def kernel_count(file, name):
    return int(re.search(rf"{name}:\s+(\d+)", Path("/proc/self", file).read_text())[1])


def first_step_has_bounded_memory():
    model = hooked(nn.Sequential(*(nn.Linear(1024, 1024) for _ in range(32))))
    loss, before = model(draw(0, 4, 1024)).sum(), kernel_count("status", "VmRSS")
    loss.backward()
    assert 1024 * (kernel_count("status", "VmHWM") - before) < 28 * 32 * 1024**2


def embedding_has_bounded_memory():
    from scripts.bench._peers.torch_hooks import count_memory

    assert 1e8 < count_memory([(151936, 896)])["temporary_bytes"] < 1e9


def host_never_waits():
    model = hooked(layers())
    for step in range(3):
        loss = model(draw(step, 8, 64)).sum()
        with torch.profiler.profile() as profile:
            loss.backward()
    names = {x.name for x in profile.events()}
    assert "aten::bmm" in names
    assert not [x for x in names if re.search("lift_fresh|local_scalar|nonzero|check_errors", x)]


def overflow_drops_all_residuals():
    """Only one bucket of one rank overflows, but the scale falls for all."""
    model = hooked(Given((128, 64), (96, 64)), bucket_cap_mb=0.01)
    scaler, optimizer = (
        torch.amp.GradScaler("cpu", backoff_factor=1 / 32),
        torch.optim.SGD(model.parameters()),
    )
    for step in range(5):
        grads = draw(step, 128, 64), draw(step, 96, 64)
        grads[0][0, 0] = torch.inf if (step, dist.get_rank()) == (3, 1) else 0
        model.zero_grad()
        scaler.scale(model(*grads)).backward()
        scaler.step(optimizer)
        scaler.update()
    assert scaler.get_scale() == 2**11
    assert all(error(x.grad, gather(g).mean(0)) < 0.6 for x, g in zip(model.parameters(), grads, strict=True))


def sparse_embedding_is_exact():
    module = nn.Sequential(nn.Embedding(100, 64, sparse=True), layers())
    models = DistributedDataParallel(copy.deepcopy(module)), hooked(module)
    for step in range(3):
        wanted, found = (backward(x, torch.arange(20) + step * dist.get_rank())[0] for x in models)
        assert found.is_sparse
        torch.testing.assert_close(found.to_dense(), wanted.to_dense())


def resumes(pickled):
    state, file = CompressState(overlap=True), io.BytesIO()
    model = hooked(layers(), state, bucket_cap_mb=0.02)
    for step in range(17):
        backward(model, draw(step, 8, 64))
    torch.save(state if pickled else state.state_dict(), file)

    def load():
        saved, new = torch.load(io.BytesIO(file.getvalue()), weights_only=not pickled), CompressState()
        if not pickled:
            new.load_state_dict(saved)
        return saved if pickled else new

    resumed = hooked(layers(), restored := load(), bucket_cap_mb=0.02)
    for step in range(17, 22):
        assert_equal(backward(resumed, draw(step, 8, 64)), backward(model, draw(step, 8, 64)))
    assert restored.matrices.keys() == state.matrices.keys()
    with pytest.raises(ValueError, match="another model"):
        backward(hooked(nn.Linear(64, 96), load()), draw(0, 8, 64))


def overlap_keeps_the_bits(options, extra_steps):
    """Compares with one bucket, while the ranks lag at random and one may run out of batches."""
    start, threads, overlaps = dist.isend, set(), []

    def watch(*arguments, **keywords):
        threads.add(threading.get_ident())
        return start(*arguments, **keywords)

    def train(bucket_cap_mb):
        state = CompressState(overlap=True)
        model = hooked(layers(), state, bucket_cap_mb=bucket_cap_mb, **options)

        def lag(_):
            overlaps.append(len(state._pipeline.exchanges) if state._pipeline else 0)
            time.sleep(0.003 * random.random())

        for x in model.parameters():
            x.register_hook(lag)
        with model.join(enable=extra_steps > 0):
            return [backward(model, draw(step, 8, 64)) for step in range(4 + extra_steps * dist.get_rank())]

    dist.isend = watch
    assert_equal(train(0.01), train(25))
    assert max(overlaps) == 2 and len(threads) == 1


def collective_of_gpus_keeps_the_bits():
    wanted = backward(hooked(layers()), draw(0, 8, 64))
    torch.Tensor.is_cpu, dist.all_to_all_single = False, mock.Mock(wraps=dist.all_to_all_single)
    assert_equal(backward(hooked(layers()), draw(0, 8, 64)), wanted)
    assert [x.kwargs["async_op"] for x in dist.all_to_all_single.call_args_list] == [True, True]


def wrapper_may_wait():
    """Only one rank wraps the hook, as for a log."""

    def wrapper(state, bucket):
        future = compress_hook(state, bucket)
        assert future.done()
        return future

    plain = hooked(layers(), bucket_cap_mb=0.02)
    wrapped = hooked(
        layers(), CompressState(), compress_hook if dist.get_rank() else wrapper, bucket_cap_mb=0.02
    )
    for step in range(3):
        assert_equal(backward(wrapped, draw(step, 8, 64)), backward(plain, draw(step, 8, 64)))


def last_bucket_may_be_skipped():
    """Steps must still end, or the spike's residual would stay. The run resumes right after the spike."""

    def build(state, skip):
        module = nn.Sequential(nn.Identity(), nn.Linear(64, 64))
        module[0].unused = nn.Parameter(torch.zeros(64, 64))
        options = {"find_unused_parameters": True, "skip_all_reduce_unused_params": skip}
        return hooked(module, state, bucket_cap_mb=0.01, **options)

    def train(skip):
        model = build(state := CompressState(), skip)
        for step, scale in enumerate([1, 1000, 1, 1]):
            if skip and step == 2:
                saved, state = state.state_dict(), CompressState()
                state.load_state_dict(saved)
                model = build(state, skip)
            model.zero_grad()
            model(scale * draw(step, 8, 64)).sum().backward()
            yield model.module[1].weight.grad.clone()
        assert len(state.matrices) == (1 if skip else 2)

    assert_equal(list(train(skip=True)), list(train(skip=False)))


def old_pickle_starts_afresh():
    old = {"bits": 4, "group": None, "matrices": {layers()[0].weight: {"e": torch.ones(64, 64)}}, "epoch": 3}
    with mock.patch.object(CompressState, "__getstate__", lambda _: old):
        data = pickle.dumps(CompressState())
    state = pickle.loads(data)
    assert not state.matrices and state.epoch == 3
    assert_equal(*(backward(hooked(layers(), x), draw(0, 8, 64)) for x in (state, CompressState(4))))


def programs_for_version_0_2_work():
    wrapper_may_wait()
    last_bucket_may_be_skipped()
    old_pickle_starts_afresh()


def other_dtypes_and_layouts():
    plain = compress_hook
    for dtype, hook in (
        (torch.bfloat16, plain),
        (torch.float64, plain),
        (torch.float32, fp16_compress_wrapper(plain)),
    ):
        module = nn.Sequential(nn.Conv2d(8, 32, 3), nn.Tanh()).to(dtype, memory_format=torch.channels_last)
        models = DistributedDataParallel(copy.deepcopy(module)), hooked(module, hook=hook)
        wanted, found = (backward(x, draw(0, 2, 8, 6, 6).to(dtype))[0] for x in models)
        assert 0.1 < error(found, wanted) < 0.6
        assert_replicated(found)


def nodes_reduce_first(nodes):
    """The first ranks of the nodes must do what two workers do with their nodes' gradients."""
    rank, leaders = dist.get_rank(), [nodes.index(x) for x in "ab"]
    torch_hook.socket.gethostname = lambda: nodes[rank]
    state, alone = CompressState(overlap=True), CompressState(group=dist.new_group(leaders))
    model = hooked(Given((96, 64), (70, 64), (9,)), state, bucket_cap_mb=0.01)
    for step in range(3):
        grads = [(100 * draw(step, *x.shape)).round() for x in model.parameters()]  # so that sums are exact
        found = backward(model, *grads)
        wanted = [gather(x)[[node == nodes[rank] for node in nodes]].sum(0) / 2 for x in grads]
        for x in found:
            assert_replicated(x)
        if rank in leaders:
            average_gradients(alone, wanted)
            assert_equal(found, wanted)
    assert state.sent_bytes == pytest.approx(alone.sent_bytes, rel=0.01)
    average_gradients(apart := CompressState(node=str(rank)), grads)
    assert apart.sent_bytes > 0


def node_groups_inherit_the_timeout():
    dist.distributed_c10d.default_pg_timeout = timedelta(seconds=0.5)
    dist.group.WORLD.get_group_store().set_timeout(timedelta(seconds=99))
    assert torch_hook._timeout(None, torch.device("cpu")) == timedelta(seconds=280)
    model = hooked(layers(), CompressState(node=str(dist.get_rank() // 2)))
    for step in range(3):
        loss = model(draw(step, 8, 64)).sum()
        time.sleep(step == 2 and dist.get_rank() == 0)
        loss.backward()


def one_group_is_in_flight():
    """Takes the collectives of GPUs, with a sparse gradient between dense ones. Work is in flight until its `wait`."""
    in_flight, groups, overlaps = {}, set(), []

    def watch(collective):
        def start(*arguments, group=None, **options):
            assert set(in_flight.values()) <= {group}, f"{collective.__name__} starts beside another group"
            groups.add(group)
            if (work := collective(*arguments, group=group, **options)) is None:
                return None
            in_flight[work] = group
            return mock.Mock(wait=lambda: (work.wait(), in_flight.pop(work)))

        return start

    def train(overlap):
        module = nn.Sequential(layers(), nn.Embedding(100, 64, sparse=True), layers())
        module.forward = lambda x: module[2](module[0](x) + module[1](torch.arange(8)))
        module[0][0].weight.register_hook(lambda _: overlaps.append(len(in_flight)))
        model = hooked(
            module, CompressState(node=str(dist.get_rank() // 2), overlap=overlap), bucket_cap_mb=0.01
        )
        return [x.to_dense() for step in range(3) for x in backward(model, draw(step, 8, 64))]

    torch.Tensor.is_cpu = False
    for name in "reduce", "broadcast", "all_reduce", "all_to_all_single":
        setattr(dist, name, watch(getattr(dist, name)))
    found = train(overlap=True)
    if dist.get_rank() % 2 == 0:
        assert len(groups) == 3 and max(overlaps) == 2
    assert_equal(found, train(overlap=False))


def recipe_trains(section):
    assert_replicated(train_by_recipe(section))


def two_models_share_a_state():
    state = CompressState()
    first, second = (backward(hooked(layers(), state), draw(0, 8, 64)) for _ in range(2))
    assert_equal(first, second)


def one_rank_is_exact():
    assert_equal(backward(hooked(layers()), draw(0, 8, 64)), backward(layers(), draw(0, 8, 64)))


def wrong_use_is_refused():
    with pytest.raises(ValueError, match="bits must be"):
        CompressState(3)
    with pytest.raises(TypeError, match="state_dict"):
        torch.save(CompressState(group=dist.new_group()), io.BytesIO())
    for grads in [], [None], [torch.ones(3, 2).T], [torch.ones(3).to_sparse()]:
        with pytest.raises(ValueError, match="dense, contiguous"):
            average_gradients(CompressState(), grads)
