"""Tunix's PeftTrainer trains its Llama on 4 CPU devices, with AdamW and then with `compress`: `make example-tunix`."""

from pydoc_data.topics import topics  # the text: Python's language reference

import jax
import numpy as np
import optax
from flax import nnx
from tunix import PeftTrainer, TrainingConfig
from tunix.models.llama3.model import Llama3, ModelConfig

import scape_jax


class ScapeTrainer(PeftTrainer):
    def _train_step(self, model, optimizer, inputs):  # Tunix's step, with scape_jax in place of nnx
        grad_fn = scape_jax.value_and_grad(self.loss_fn, axis_name="data")
        loss, grads = grad_fn(model, **self.gen_model_input_fn(inputs))
        optimizer.update(model, grads)
        return loss, None, optimizer.opt_state[0].stats.grad_norm[...]


jax.config.update("jax_num_cpu_devices", 4)
jax.set_mesh(jax.sharding.Mesh(jax.devices("cpu"), ("data",)))
rng, text = np.random.default_rng(0), np.array(list(" ".join(topics.values()).encode()))  # a token is a byte
model = Llama3(ModelConfig(2, 256, 128, 512, 4, 32, 4, 10_000, 1e-5), rngs=nnx.Rngs(0))  # 2 layers, width 128
nnx.update(model, jax.tree.map(lambda w: w + rng.normal(0, 0.02, w.shape), nnx.state(model)))  # no zero MLPs
positions, causal = np.tile(np.arange(64), (16, 1)), np.tile(np.tri(64, dtype=bool), (16, 1, 1))
rest = {"positions": positions, "attention_mask": causal, "input_mask": positions >= 0}
starts = rng.integers(len(text) - 64, size=(100, 16, 1))
batches = jax.device_put([{"input_tokens": text[s + positions], **rest} for s in starts], jax.P("data"))

adamw = optax.adamw(2e-3)
compressed = optax.chain(scape_jax.compress(axis_name="data"), adamw)
for name, trainer_class, tx in [("adamw", PeftTrainer, adamw), ("compress", ScapeTrainer, compressed)]:
    trainer = trainer_class(nnx.clone(model), tx, TrainingConfig(eval_every_n_steps=100))
    trainer.train(batches, cache_nnx_graph=False)  # with the cache, Tunix's step cannot be lowered below
    losses = trainer.metrics_logger.get_metric_history("", "loss", "train")
    print(name, "loss, means of 20 steps:", *(f"{x:.2f}" for x in losses.reshape(5, -1).mean(1)))
    step, _ = trainer.jit_train_and_eval_step()
    print(scape_jax.traffic(step.func.lower(*step.args, batches[0])), end="\n\n")
