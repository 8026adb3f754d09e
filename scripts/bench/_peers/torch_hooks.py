"""A rank of the part "hook" of peers.py, which measures examples/torch_hook.py beside PyTorch's own hooks."""

import contextlib
import json
import pydoc_data.topics
import sys
import tempfile
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch.utils._python_dispatch import TorchDispatchMode  # documented, but has no public path

from examples.torch_hook import CompressState, average_gradients, compress_hook
from scape_gasloc.launch.workers import answer, commands
from scripts.bench._peers.task import LEARNING_RATE, Task
from scripts.bench._peers.torch import GPT, join_group
from scripts.bench._peers.torch_ddp import ddp

_QWEN_SHAPES = [(151936, 896)] + 24 * ([(896, 896), (128, 896), (4864, 896)] * 2 + [(896, 4864)])
_FINETUNE_STEPS, _HELD_OUT_ROWS = 30, 32


class _LiveBytes(TorchDispatchMode):
    """Counts the bytes of the tensors that were made under it and are still alive, and their peak."""

    def __init__(self) -> None:
        super().__init__()
        self.live = self.peak = 0
        self.results: dict[str, torch.Tensor] = {}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        # Meta kernels run in Python and would take minutes, so those whose result is known are skipped.
        if func.overloadpacket.__name__.endswith("_") and not func.__name__.startswith("_"):
            return args[0]
        if torch.Tag.pointwise in func.tags:
            key = str(
                [func, *((x.shape, x.stride(), x.dtype) if torch.is_tensor(x) else x for x in args), kwargs]
            )
            if key not in self.results:
                self.results[key] = func(*args, **(kwargs or {}))
            like = self.results[key]
            result = torch.empty_strided(like.shape, like.stride(), dtype=like.dtype, device=like.device)
        else:
            result = func(*args, **(kwargs or {}))
        inputs = [x.untyped_storage() for x in args if isinstance(x, torch.Tensor)]
        if isinstance(result, torch.Tensor) and (storage := result.untyped_storage()) not in inputs:
            self._add(storage.nbytes())
            weakref.finalize(storage, self._add, -storage.nbytes())
        return result

    def _add(self, size: int) -> None:
        self.live += size
        self.peak = max(self.peak, self.live)


def count_memory(shapes: Sequence[tuple[int, ...]] = _QWEN_SHAPES) -> dict[str, int]:
    """Counts on the meta device what one of two ranks holds in two steps, with all gradients in one bucket."""
    grads, state = [torch.empty(x, device="meta") for x in shapes], CompressState()
    # A Mock would keep its arguments alive.
    network: dict[str, Any] = {
        "get_world_size": lambda *_: 2,
        "get_rank": lambda *_: 0,
        "all_to_all_single": lambda *_, **__: mock.Mock(),
    }
    with (
        mock.patch.multiple(dist, **network),
        mock.patch("torch.get_device_module", return_value=torch.cpu),
        mock.patch("torch.autocast", return_value=contextlib.nullcontext()),
        _LiveBytes() as counted,
    ):
        for _ in range(2):
            average_gradients(state, grads)
    kept = sum(x.nbytes for matrix in state.matrices.values() for x in matrix)
    return {"state_bytes": kept, "temporary_bytes": counted.peak - kept}


def _make_step(task: Task, form: str) -> Callable[[], float]:
    """Returns a step that gives its seconds, or with a linear loss the CPU seconds of its backward pass."""
    model, tokens = ddp(GPT(task), "float32" if form == "compiled" else form, 32), torch.tensor(task.tokens())
    if form == "compiled":
        model.register_comm_hook(CompressState(compiled=True, overlap=True), compress_hook)
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE, fused=True)

    def step() -> float:
        model.zero_grad()
        dist.barrier()
        began = time.perf_counter()
        loss = model(tokens.long())
        cpu_began = time.process_time()
        loss.backward()
        if task.is_linear:
            return time.process_time() - cpu_began
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        return time.perf_counter() - began

    return step


def time_steps(task: Task, forms: Sequence[str], warmup: int, turns: int) -> dict[str, list[float]]:
    """Returns each form's mean seconds per step in each turn."""
    steps, period = {form: _make_step(task, form) for form in forms}, task.period or 1
    for step in warmup * [*steps.values()]:
        step()
    secs: dict[str, list[float]] = {form: [] for form in forms}
    for form in turns * [*forms]:
        secs[form].append(round(sum(steps[form]() for _ in range(period)) / period, 4))
    return secs


def finetune(task: Task) -> dict[str, float]:
    """Returns the held-out losses on Python's language reference, before and after Trainer with its defaults."""
    import transformers

    paragraphs = dict.fromkeys("\n\n".join(pydoc_data.topics.topics.values()).split("\n\n"))  # topics overlap
    text = " ".join(" ".join(paragraphs).split())
    tokens = torch.tensor(transformers.AutoTokenizer.from_pretrained(task.pretrained)(text)["input_ids"])
    rows = tokens.unfold(0, task.length, task.length)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    data: Any = [{"input_ids": x, "labels": x} for x in rows]
    state, figures = CompressState(overlap=True), {}

    class Compress(transformers.TrainerCallback):
        def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
            trainer.model_wrapped.register_comm_hook(state, compress_hook)

    for form, callbacks in dict[str, Any](before=[], dense=[], compress=[Compress()]).items():
        with tempfile.TemporaryDirectory() as folder:
            arguments = transformers.TrainingArguments(
                folder,
                use_cpu=True,
                ddp_backend="gloo",
                max_steps=_FINETUNE_STEPS,
                per_device_train_batch_size=task.batch,
                save_strategy="no",
                report_to=[],
            )
            model = transformers.AutoModelForCausalLM.from_pretrained(task.pretrained)
            trainer: Any = transformers.Trainer(
                model, arguments, train_dataset=data[_HELD_OUT_ROWS:], callbacks=callbacks
            )
            if form != "before":
                trainer.train()
            figures[form] = round(trainer.evaluate(data[:_HELD_OUT_ROWS])["eval_loss"], 5)
    return figures | {"bits": round(8 * state.sent_bytes / _FINETUNE_STEPS / model.num_parameters(), 2)}


def main(task: Task) -> None:
    join_group()
    answer()
    turns = next(commands())["turns"]
    measure: dict[str, Callable[[], Any]] = {
        "memory": count_memory,
        # Each of the first 16 steps refreshes the sketches.
        "exchange": lambda: time_steps(task, ("PowerSGD", "compress", "compiled"), 16, turns),
        "step": lambda: time_steps(task, ("bfloat16", "compress"), 2, turns),
        "finetune": lambda: finetune(task),
    }
    answer(**measure[task.form]())
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Task(**json.loads(sys.argv[1])))
