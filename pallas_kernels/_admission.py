"""Admits only verified kernels to a program, and the same ones in all processes.

A kernel rounds differently from plain JAX, so replicas would drift apart if only some hosts used it.
"""

import dataclasses
import hashlib
import json
import logging
import threading
import time
from typing import Any

import jax

from pallas_kernels import _compat, _verify
from pallas_kernels._samples import Sample

PLAIN = "xla"
Vote = tuple[str, str]  # an implementation, and the reason if it is PLAIN

_ADVICE = "implementation='xla', or --optimizer.implementation xla in the trainer"
_logger = logging.getLogger("pallas_kernels")


@dataclasses.dataclass(frozen=True, eq=False)
class Candidate:
    """Holds the kernel that a call would use, or why this process has none."""

    op: str
    language: str
    kernel: _verify.Function
    reference: _verify.Function
    sample: Sample
    unavailable: str | None = None

    @property
    def variant(self) -> str:
        return hashlib.sha256(
            f"{self.op} {self.sample} {jax.config.values['jax_enable_x64']}".encode()
        ).hexdigest()[:24]


class Admission:
    """Remembers the verdicts and decisions of one process, whose threads may trace at the same time."""

    def __init__(self, patience_secs: float = 60.0):
        self._patience_secs = patience_secs
        self._lock = threading.RLock()
        self._faults: dict[tuple[str, str], str | None] = {}
        self._votes: dict[str, Vote] = {}
        self._decisions: dict[str, Vote] = {}
        self._first_refusal: str | None = None

    def require(self, candidate: Candidate) -> None:
        """Raises RuntimeError unless the kernel is right."""
        if fault := self._fault(candidate):
            raise RuntimeError(f"{fault}. For plain JAX, pass {_ADVICE}.")

    def admits(self, candidate: Candidate) -> bool:
        """Returns whether the kernel is right in all processes. After one refusal it warns, and tries no new kernel.

        Raises:
          RuntimeError: other processes use the kernel already, and this one cannot.
        """
        variant = candidate.variant
        with self._lock:
            if variant not in self._votes:
                why = candidate.unavailable or self._first_refusal or self._fault(candidate)
                self._votes[variant] = (PLAIN, why) if why else (candidate.language, "")
        vote = self._votes[variant]
        # The lock is not held here, since threads may take turns differently on other hosts.
        if variant not in self._decisions:
            self._decisions[variant] = self._agree(variant, vote) if jax.process_count() > 1 else vote
        choice, why = self._decisions[variant]
        if choice not in (PLAIN, vote[0]):
            raise RuntimeError(
                f"Other processes use the {choice!r} kernel of {candidate.op}, and process {jax.process_index()} cannot: "
                f"{vote[1] or 'its JAX differs'}. Give all hosts the same GPUs and packages, or pass on all {_ADVICE}."
            )
        with self._lock:
            if choice == PLAIN and not candidate.unavailable and not self._first_refusal:
                self._first_refusal = why
                _logger.warning(
                    "Plain JAX replaces all GPU kernels that are not in use yet, which costs speed: %s.", why
                )
        return choice != PLAIN

    def _fault(self, x: Candidate) -> str | None:
        """Returns what is wrong with a candidate's kernel, or None. Each variant is verified only once."""
        with self._lock:
            if (key := (x.language, x.variant)) not in self._faults:
                name = f"the {x.language!r} kernel of {x.op}"
                self._faults[key] = _verify.find_fault(name, x.kernel, x.reference, x.sample)
            return self._faults[key]

    def _agree(self, variant: str, vote: Vote) -> Vote:
        """Returns the decision of all processes, which is the first one that reaches JAX's coordinator.

        A collective would hang if only some processes trace this program.
        """
        store, key, rank = _compat.key_value_store(), f"pallas_kernels/{variant}", jax.process_index()
        if store is None:
            return PLAIN, "this JAX offers its processes no way to agree on a kernel"
        if vote[0] != PLAIN:
            store.key_value_set(f"{key}/{rank}", "passed", allow_overwrite=True)
            if jax.sharding.get_abstract_mesh().size > 1:
                self._await_others(store, key)
        try:
            store.key_value_set(f"{key}/decision", json.dumps([vote[0], f"in process {rank}, {vote[1]}"]))
        except jax.errors.JaxRuntimeError as error:
            if "ALREADY_EXISTS" not in str(error):
                raise
        choice, why = json.loads(store.blocking_key_value_get(f"{key}/decision", 60_000))
        return choice, why

    def _await_others(self, store: Any, key: str) -> None:
        """Waits until all processes have passed or one has decided. After one timeout it never waits again."""
        deadline = time.monotonic() + self._patience_secs
        while time.monotonic() < deadline:
            entries = dict(store.key_value_dir_get(key))
            if f"{key}/decision" in entries or len(entries) >= jax.process_count():
                return
            time.sleep(0.1)
        self._patience_secs = 0.0


this_process = Admission()
