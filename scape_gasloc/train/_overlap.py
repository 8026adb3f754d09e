"""Models what `optimizer.overlap` and `outer.delay` save, for `plan`, the simulated link and a run's advice."""

from scape_gasloc.config import Config
from scape_gasloc.config._outer_optimizer import make_outer

# To the same loss. They make up for 0.017 nats, about what scripts/bench/compress.py finds.
EXTRA_STEPS = 1.05


def overlap_start(config: Config) -> int:
    """Returns the steps before overlap starts. In the warm-up, errors of the prediction would do lasting harm."""
    return config._rate_warmup_end


def hidden_secs(config: Config, exchange_secs: float, compute_secs: float, on_gpu: bool) -> float:
    """Returns how much of an exchange overlap hides behind forward and backward passes of `compute_secs`."""
    mesh, accumulate = config.mesh, config.data.accumulate
    # Collectives inside the passes wait for the exchange.
    if mesh.devices_of_worker > 1 or (mesh.replicas > 1 and not on_gpu):
        return 0.0
    if not (on_gpu and config.optimizer.bits):
        return min(exchange_secs, compute_secs)
    # The exchange has two halves. The all-to-all overlaps the first half of the micro-batches, or with only one its forward
    # pass, a third of the time. The all-gather overlaps the rest.
    first_share = accumulate // 2 / accumulate if accumulate > 1 else 1 / 3
    first_secs = first_share * compute_secs
    return min(exchange_secs / 2, first_secs) + min(exchange_secs / 2, compute_secs - first_secs)


def exposed_despite_delay(config: Config) -> float:
    """Returns the fraction of a round's exchange that `outer.delay` cannot hide behind local steps.

    XLA overlaps only one of the exchange's collectives with the computation, so of n collectives, n - 1 stay
    exposed.
    """
    pool = make_outer(config).pool(config.mesh.worker)
    # Nothing overlaps if a conditional chooses among several graphs, or if the message depends on an earlier collective,
    # as that of modulo quantization (int4) does.
    if len(pool.graphs) > 1 or config.outer._is_modulo:
        return 1.0
    if pool.all_reduce and config.outer.payload_density == 1:
        collectives = 2 if config.outer.has_residual else 1  # A quantized average takes two.
    else:  # Gossip takes one for each message.
        collectives = max(1, len(pool.graphs[0].messages))
    return 1 - 1 / collectives
