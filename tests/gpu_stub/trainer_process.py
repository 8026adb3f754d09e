"""Runs the trainer, and prints for its third step or round the bytes that NCCL got, and those that `traffic` counts."""

import itertools

import jax

import gasloc_jax
import scape_jax
from scape_gasloc.__main__ import main
from tests.gpu_stub.log import Log


def metered(call, lower):
    calls = itertools.count(1)

    def advance(self, *arguments):
        if next(calls) != 3:
            return call(self, *arguments)
        jax.block_until_ready(jax.live_arrays())
        counted = scape_jax.traffic(lower(self, *arguments), self.mesh)[self.mesh.axis_names]
        start = len(Log.current().of("nccl"))
        results = jax.block_until_ready(call(self, *arguments))
        print(f"NCCL {Log.current().sent_bytes(start)}, traffic {counted}")
        return results

    return advance


scape_jax.TrainStep.__call__ = metered(
    scape_jax.TrainStep.__call__, lambda step, *x: step.lower(*x, final=True)
)
gasloc_jax.Round.__call__ = metered(gasloc_jax.Round.__call__, lambda run, *x: run.lower(*x[:2]))
main()
