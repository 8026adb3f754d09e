"""The baselines of the commands: what a user would write with the libraries alone, without checks or reports.

Each runs as a process in the folder of commands.py, and imports only what it needs, since imports are part of its time.
"""

import json
import pathlib
import subprocess
import sys
from typing import Any

VOCABULARY, WIDTH, FF_WIDTH, LENGTH, BATCH = 1024, 256, 704, 32, 8
SCORED_TOKENS, NEW_TOKENS = 4096, 16


def _config(layers: int) -> Any:
    import dataclasses

    from scape_gasloc import models

    sizes: Any = {"vocab_size": VOCABULARY, "width": WIDTH, "ff_width": FF_WIDTH, "max_length": LENGTH}
    return dataclasses.replace(models.preset("tiny"), n_layers=layers, **sizes)


def _rows(count: int) -> Any:
    import numpy as np

    return np.fromfile("plain.bin", np.uint16, count * (LENGTH + 1)).reshape(count, -1).astype(np.int32)


def _restore(name: str, target: Any = None) -> Any:
    import orbax.checkpoint as ocp

    return ocp.StandardCheckpointer().restore(pathlib.Path(name).absolute(), target)


def prepare(layers: int) -> None:
    import numpy as np
    import tokenizers

    documents = pathlib.Path("text.txt").read_text(encoding="utf-8").split("\n\n\n")
    tokenizer = tokenizers.ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(documents, VOCABULARY, show_progress=False)
    np.concatenate([np.array(x.ids, np.uint16) for x in tokenizer.encode_batch(documents)]).tofile(
        "plain.bin"
    )


def train(layers: int, *, resumes: bool = False) -> None:
    """Takes two steps of clipped AdamW on two devices, or one after a restore. Then it scores a batch, and saves."""
    import jax
    import optax
    import orbax.checkpoint as ocp

    from scape_gasloc import models

    jax.config.update("jax_num_cpu_devices", 2)
    config, mesh = _config(layers), jax.sharding.Mesh(jax.devices(), ("data",))
    loss, replicated = models.loss_fn(config), jax.NamedSharding(mesh, jax.P())
    tx = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(1e-3))

    def init() -> Any:
        params = models.init_params(config)
        return params, tx.init(params)

    @jax.jit(donate_argnums=(0, 1))
    def step(params: Any, opt_state: Any, batch: Any) -> Any:
        updates, opt_state = tx.update(jax.grad(loss)(params, batch), opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    names, sharded_init = ("plain-params", "plain-state"), jax.jit(init, out_shardings=replicated)
    state = [*map(_restore, names, sharded_init.eval_shape(), strict=True)] if resumes else sharded_init()
    batch = {"tokens": jax.device_put(_rows(BATCH), jax.NamedSharding(mesh, jax.P("data")))}
    for _ in range(1 if resumes else 2):
        state = step(*state, batch)
    print(jax.jit(loss)(state[0], batch))
    with ocp.StandardCheckpointer() as checkpointer:
        for name, tree in zip(names, state, strict=True):
            checkpointer.save(pathlib.Path(name).absolute(), tree, force=True)


def resume(layers: int) -> None:
    train(layers, resumes=True)


def _params(config: Any) -> Any:
    import jax

    from scape_gasloc import models

    device = jax.sharding.make_single_device_sharding(jax.devices()[0])
    target = jax.tree.map(lambda x: x.update(sharding=device), models.abstract_params(config))
    return _restore("plain-params", target)


def evaluate(layers: int) -> None:
    import jax

    from scape_gasloc import models

    config = _config(layers)
    print(jax.jit(models.loss_fn(config))(_params(config), {"tokens": _rows(SCORED_TOKENS // LENGTH)}))


def generate(layers: int) -> None:
    """Decodes greedily, with a forward pass over the whole window for each token."""
    import jax

    from scape_gasloc import models

    config, tokens = _config(layers), _rows(1)[:, :LENGTH]
    params, forward = _params(config), jax.jit(lambda *args: models.apply(config, *args).argmax(-1))
    for i in range(NEW_TOKENS):
        tokens[0, i + 1] = forward(params, tokens).tolist()[0][i]


def export(layers: int) -> None:
    import jax
    import safetensors.flax

    leaves = jax.tree.leaves_with_path(_params(_config(layers)))
    safetensors.flax.save_file({jax.tree_util.keystr(path): x for path, x in leaves}, "plain.safetensors")


def load(layers: int) -> None:
    import safetensors.flax

    print(all(abs(x).max() < 1e30 for x in safetensors.flax.load_file("exported/model.safetensors").values()))


def compare(layers: int) -> None:
    from matplotlib.figure import Figure

    records = map(json.loads, pathlib.Path("run/metrics.jsonl").read_text().splitlines())
    figure = Figure()
    figure.subplots().plot([x["loss"] for x in records if "loss" in x])
    figure.savefig("plain.png")


def plan(layers: int) -> None:
    """Counts the parameters, from which a user would estimate time and memory by hand."""
    import dataclasses

    from scape_gasloc import models

    print(models.num_params(dataclasses.replace(models.preset("llama500m"), n_layers=layers)))


def launch(workers: int) -> None:
    for process in [subprocess.Popen([sys.executable, "-c", "pass"]) for _ in range(workers)]:
        process.wait()


if __name__ == "__main__":
    globals()[sys.argv[1]](int(sys.argv[2]))
