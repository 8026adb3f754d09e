"""Runs the stages of an overlapped step concurrently: as one program on accelerators, and in two threads on CPUs."""

import collections
import concurrent.futures
import functools
import os
import threading
import time
from typing import Any

import jax

from _scape_common.collectives.hlo_parser import parse_collectives
from _scape_common.collectives.latency_hiding import jit_hiding_latency
from _scape_common.typing import Batch, Params, PyTree
from scape_jax._compat import warn
from scape_jax._core.overlap import Overlap, OverlapState
from scape_jax._train_step.overlap_stages import Stages


class OverlapPrograms:
    """Holds the jitted stages. `fused` has the whole step, by whether gradients are pending."""

    def __init__(self, stages: Stages):
        mesh = self._mesh = stages.layout.mesh
        # The whole step as one program, without and with a gradient that is still to be exchanged.
        self.fused = {
            pending: jit_hiding_latency(
                functools.partial(stages.step, pending), mesh, (0, 1), delayed=pending
            )
            for pending in (False, True)
        }
        self._predict, self._differentiate = jax.jit(stages.predict), jax.jit(stages.differentiate)
        self._apply = jax.jit(stages.apply, donate_argnums=(0, 1))
        self._finish = jax.jit(stages.finish, donate_argnums=(1, 2))
        self._thread = concurrent.futures.ThreadPoolExecutor(1, "overlap")
        self._compiled: dict[Any, jax.stages.Compiled | None] = {}
        self._last_flag: jax.Array | None = None
        self.passes_secs = 0.0  # of the last forward and backward passes that ran in the second thread
        self._slack_secs = collections.deque([0.0], maxlen=3)  # by which exchanges outlasted the passes

    def run(self, params: Params, state: OverlapState, rest: PyTree, batch: Batch) -> Any:
        """Takes one step, and returns (params, state, model state changes, metrics)."""
        is_pending = self._is_pending(state)
        if self._mesh.is_multi_process and self._mesh.devices.flat[0].platform == "cpu":
            results = self._run_in_threads(params, state, rest, batch)
        else:
            results = self.fused[is_pending](params, state, rest, batch)
        self._last_flag = results[1].is_pending
        return results

    def flush(self, params: Params, state: OverlapState) -> tuple[Params, OverlapState]:
        """Applies the pending gradients, if there are any."""
        return self._apply(params, state, Overlap()) if self._is_pending(state) else (params, state)

    def _is_pending(self, state: OverlapState) -> bool:
        """Reads the flag from the device, unless the last step returned this state."""
        return state.is_pending is self._last_flag or bool(jax.device_get(state.is_pending))

    def _run_in_threads(self, params: Params, state: OverlapState, rest: PyTree, batch: Batch) -> Any:
        """Computes the gradients in a second thread, since XLA:CPU overlaps nothing inside one program.

        All collectives stay in the caller's thread. So they keep their order, and the caller sees a lost peer.
        """
        arguments = *jax.block_until_ready(self._predict(params, state, rest, batch)), rest, batch
        program, exchanged = self._compile_for_thread(arguments), threading.Event()
        passes = self._thread.submit(self._run_passes, program, arguments, exchanged) if program else None
        began = time.perf_counter()
        params, state = jax.block_until_ready(self.flush(params, state))
        exchange_secs = time.perf_counter() - began
        exchanged.set()
        grads, results, _ = passes.result() if passes else self._differentiate(*arguments)
        self._slack_secs.append(max(0.0, exchange_secs - self.passes_secs))
        return params, *self._finish(params, state, grads, results, rest, batch)

    def _run_passes(self, program: Any, arguments: tuple[Any, ...], exchanged: threading.Event) -> Any:
        """Runs the forward and backward passes, and records their time.

        They are delayed to the middle of a longer exchange, which needs the same cores to encode and decode while its link
        is idle.
        """
        exchanged.wait(min(self._slack_secs) / 2)
        began = time.perf_counter()
        results = jax.block_until_ready(program(*arguments))
        self.passes_secs = time.perf_counter() - began
        return results

    def _compile_for_thread(self, arguments: tuple[Any, ...]) -> jax.stages.Compiled | None:
        """Compiles `differentiate` under the caller's JAX settings. Returns None if it cannot run beside an exchange."""
        leaves, treedef = jax.tree.flatten(arguments)
        key = treedef, *((jax.typeof(x), getattr(x, "sharding", None)) for x in leaves)
        if key not in self._compiled:
            compiled = self._differentiate.lower(*arguments).compile()
            # gloo would mix up concurrent collectives, and JAX runs programs on several CPU devices one at a time.
            is_serial = len(self._mesh.local_devices) > 1 or parse_collectives(compiled.as_text() or "")
            if is_serial:
                warn(
                    "overlap saves no time here. On CPUs it needs one device per process and per worker, and a loss "
                    "function without collectives."
                )
            elif _xla_threads() == 1:
                warn("overlap saves no time with one thread, which the exchange blocks. Set PJRT_NPROC=2.")
            self._compiled[key] = None if is_serial else compiled
        return self._compiled[key]


def _xla_threads() -> int:
    return int(os.environ.get("PJRT_NPROC") or os.process_cpu_count() or 1)
