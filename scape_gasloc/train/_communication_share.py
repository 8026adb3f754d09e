"""Computes the share of a run's time that goes to communication, and names the setting that would lower it."""

from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from scape_gasloc import models
from scape_gasloc._units import ESTIMATED, EXPOSED, SHARE
from scape_gasloc.config import Config, update
from scape_gasloc.train._hardware import UTILISATION
from scape_gasloc.train._link_probe import Link
from scape_gasloc.train._memory import memory_problem
from scape_gasloc.train._overlap import EXTRA_STEPS, exposed_despite_delay, hidden_secs, overlap_start
from scape_jax import wire_bytes

_NOTABLE_SHARE = 0.2
_SATURATED_SHARE = 0.85  # with overlap, the link slows a run only if it is nearly always busy
_WORTHWHILE_GAIN = 0.1  # share of a step that fewer bits must save, since compression takes time too
# The advice is a quarter of the density, unless it is below 0.1 already.
_LOWEST_DENSITY_TO_LOWER, _DENSITY_DIVISOR = 0.1, 4
_LINES_BEFORE_ADVICE = 2  # in a row, since a compilation or a late peer may distort one


class CommunicationShare:
    """Adds the share to the records of a run with several processes.

    Timed rounds measure it, with the wait for slower workers. Other exchanges are part of one program with the
    computation, so their time is estimated from the measured `link`. With overlap, that includes the hidden time,
    and a second share leaves it out.
    """

    def __init__(self, config: Config, link: Link | None):
        self._config, self._link = config, link
        self._notable_lines, self._has_advised = 0, False

    def metrics(
        self, record: Mapping[str, Any], steps: int, secs: float, sent: list[float]
    ) -> dict[str, Any]:
        """Returns the fraction of the time spent on communication, and whether it is estimated, as metrics
        for a log record.

        The record covers `steps` steps that took `secs`. `sent` has the bytes of each exchange in them.
        """
        if self._link is None:
            return {}
        if "exchange_secs" in record:
            exchange, local = np.sum(record["exchange_secs"]), np.sum(record["local_secs"])
            return {SHARE: float(exchange / (exchange + local)), ESTIMATED: False}
        exchange_secs = sum(map(self._link.exchange_secs, sent))
        exposed_secs = self._after_delay(exchange_secs, len(sent), steps, secs)
        share = float(np.clip(exposed_secs / secs, 0, 1))
        return {SHARE: share, ESTIMATED: True} | self._exposed_despite_overlap(record, share, steps, secs)

    def _after_delay(self, exchange_secs: float, rounds: int, steps: int, secs: float) -> float:
        """Returns the part of `exchange_secs`, the time of `rounds` exchanges, that `outer.delay` does not
        hide.

        Each exchange runs beside that many local steps. The interval had `steps` steps in all, and took
        `secs`.
        """
        if not self._config.outer.delay or jax.default_backend() == "cpu":  # where a delay hides nothing
            return exchange_secs
        delayed_steps = self._config.outer.delay * rounds
        # The other steps take all of the time in which no exchange runs.
        step_secs = max(0.0, secs - exchange_secs) / (steps - delayed_steps)
        least_share = exposed_despite_delay(self._config)
        return max(exchange_secs - delayed_steps * step_secs, least_share * exchange_secs)

    def _exposed_despite_overlap(
        self, record: Mapping[str, Any], share: float, steps: int, secs: float
    ) -> dict[str, float]:
        """Estimates the fraction of the time that communication still costs with `optimizer.overlap`, as a
        metric.

        `share` is the fraction during which the link is busy, in an interval of `steps` steps and `secs`.
        Overlap hides some of it behind the forward and backward passes. Returns {} without overlap, or if the
        time of those is unknown.
        """
        config, on_gpu = self._config, jax.default_backend() != "cpu"
        if not config.optimizer.overlap:
            return {}
        if not on_gpu:
            compute_share = record.get("passes_secs", 0.0) * steps / secs
        elif share < _SATURATED_SHARE:
            compute_share = 1.0  # the link has idle time, so the devices set the pace
        elif "flops_utilisation" in record:
            # The link sets the pace, so the step's time says nothing about the devices.
            compute_share = min(1.0, record["flops_utilisation"] / UTILISATION)
        else:
            return {}
        share_of_steps_with_overlap = np.clip((record["step"] - overlap_start(config)) / steps, 0, 1)
        hidden = hidden_secs(config, share, compute_share, on_gpu)  # here in fractions of the time
        return {EXPOSED: float(share - share_of_steps_with_overlap * hidden)}

    def advice(self, record: Mapping[str, Any]) -> str | None:
        """Returns a line of advice, once, when communication keeps taking a notable share."""
        config = self._config
        share = record.get(EXPOSED, record.get(SHARE, 0.0))
        # During a warm-up the share is higher than it will be.
        warms_up = config.optimizer.has_density and record["step"] <= config._density_warmup_end
        warms_up |= config.optimizer.overlap and record["step"] <= overlap_start(config)
        threshold = _SATURATED_SHARE if config.optimizer.overlap and EXPOSED not in record else _NOTABLE_SHARE
        self._notable_lines = self._notable_lines + 1 if share >= threshold and not warms_up else 0
        if self._has_advised or self._notable_lines < _LINES_BEFORE_ADVICE:
            return None
        self._has_advised = True
        in_rounds = config.outer.name != "none"
        remedy = self._remedy_for_rounds(record) if in_rounds else self._remedy_for_steps(record)
        about = "about " if record[ESTIMATED] else ""
        return f"Communication takes {about}{share:.0%} of the time. {remedy}"

    def _remedy_for_steps(self, record: Mapping[str, Any]) -> str:
        """Returns advice for a run that exchanges in every step: to compress more if that pays, or else a larger batch."""
        compresses = self._config.optimizer._method.compresses
        if remedy := self._lower_density(record) if compresses else self._overlap_or_fewer_bits(record):
            return remedy
        data = self._config.data
        return (
            f"A new run with --data.global_batch {2 * data.global_batch} --data.accumulate {2 * data.accumulate} would "
            "exchange half as often per token. The command plan shows whether local steps would be faster still."
        )

    def _overlap_or_fewer_bits(self, record: Mapping[str, Any]) -> str | None:
        """Advises a run with a dense optimizer to overlap its exchange or to quantize to fewer bits,
        whichever saves more.

        Returns None if neither is worthwhile.
        """
        config, optimizer = self._config, self._config.optimizer
        # Two bits are the usual choice, and one is the step after that.
        bits = 1 if optimizer.bits == 2 else 2
        params = models.abstract_params(config.model.build())
        wire = wire_bytes(params, num_workers=config.mesh.data, method="compress", bits=bits)
        bits_gain = self._gain_of_sending(wire.total_bytes, record)
        if optimizer.bits:  # Overlap is advised only once the run quantizes.
            overlap_gain = self._overlap_gain(record[SHARE])
            if overlap_gain >= max(bits_gain, _WORTHWHILE_GAIN):
                return f"Stop the run and resume it with --optimizer.overlap True to save up to {overlap_gain:.0%}."
        if bits_gain >= _WORTHWHILE_GAIN:
            flags = f"--optimizer.bits {bits}"
            if optimizer.payload_dtype == "bfloat16":  # which optimizer.bits refuses
                flags += " --optimizer.payload_dtype auto"
            return f"Stop the run and resume it with {flags} to save up to {bits_gain:.0%}."
        return None

    def _lower_density(self, record: Mapping[str, Any]) -> str | None:
        """Advises a lower density, or returns None if the optimizer has none to lower, or if that saves little."""
        optimizer = self._config.optimizer
        if not optimizer.has_density or optimizer.density < _LOWEST_DENSITY_TO_LOWER:
            return None
        if self._gain_of_sending(record["wire_bytes"] / _DENSITY_DIVISOR, record) >= _WORTHWHILE_GAIN:
            return f"A new run with --optimizer.density {optimizer.density / _DENSITY_DIVISOR:g} would send less."
        return None

    def _gain_of_sending(self, fewer_bytes: float, record: Mapping[str, Any]) -> float:
        """Returns the share of the run's time that would be saved if an exchange sent only `fewer_bytes`."""
        assert self._link is not None
        ratio = self._link.exchange_secs(fewer_bytes) / self._link.exchange_secs(record["wire_bytes"])
        return min(record[SHARE] * (1 - ratio), record.get(EXPOSED, 1.0))  # Hidden time cannot be saved.

    def _overlap_gain(self, share: float) -> float:
        """Returns the share of the time to a loss that switching overlap on would save."""
        optimizer, on_gpu = self._config.optimizer, jax.default_backend() != "cpu"
        is_serial = not on_gpu and jax.local_device_count() > 1  # Virtual devices run one program at a time.
        if optimizer.overlap or not optimizer._can_overlap or is_serial:
            return 0.0
        if memory_problem(update(self._config, {"optimizer.overlap": True})):
            return 0.0
        # Each step is shorter by the hidden share, but delayed gradients need `EXTRA_STEPS` times as many steps.
        return 1 - EXTRA_STEPS * (1 - hidden_secs(self._config, share, 1 - share, on_gpu))

    def _remedy_for_rounds(self, record: Mapping[str, Any]) -> str:
        """Returns advice for a run in rounds: adaptive local steps, a narrower payload or longer rounds."""
        outer = self._config.outer
        can_adapt = isinstance(outer.local_steps, int) and outer.local_steps > 1 and not outer.adapt
        if can_adapt and _waits_longer_than_it_sends(record):
            return (
                "Most of that is the wait for slower workers, which a resume with --outer.adapt True avoids."
            )
        # Sparse gossip does not support int4, and with a global average int4 would change DAdam's update rule.
        needs_int8 = outer.payload_density < 1 or ("dadam" in outer.name and outer._averages_globally)
        dtype = "int8" if needs_int8 else "int4"
        if outer.payload_dtype in {"float32", "bfloat16", "int8"} - {dtype}:
            return f"A resume with --outer.payload_dtype {dtype} would send less."
        change = "A new run with --outer.name local_dadam" if outer.name == "dadam" else "A resume with"
        return f"{change} --outer.local_steps {2 * outer.steps_per_round} would exchange half as often."


def _waits_longer_than_it_sends(record: Mapping[str, Any]) -> bool:
    """Returns whether the fastest worker of a timed round waits longer for the slowest than the exchange itself takes."""
    local_secs = record.get("local_secs", [0.0])
    link_secs = min(record.get("exchange_secs", [0.0]))  # The shortest exchange has no wait in it.
    return max(local_secs) - min(local_secs) > link_secs
