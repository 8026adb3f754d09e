"""Chooses the outer learning rate and momentum of GASLoC or DiLoCo (docs/benchmarks/gossip.md)."""

MOMENTA = (0.0, 0.3, 0.5, 0.7, 0.8, 0.9)
# Fewest local steps -> the highest momentum. In short rounds it only stacks on that of the inner optimizer.
_MAX_MOMENTUM = {1: 0.3, 2: 0.5, 4: 0.7, 10: 0.8, 30: 0.9}


def momentum_for(local_steps: int, steps: int) -> float:
    """Returns the highest outer momentum that suits the round length and decays within the run.

    A momentum m lasts 1 / (1 - m) rounds, and keeps pushing when the inner rate has fallen. It also makes each step that
    much longer, which a run with a short warm-up does not bear.
    """
    highest = max(momentum for fewest, momentum in _MAX_MOMENTUM.items() if local_steps >= fewest)
    limit = min(highest, 1 - 7 * local_steps / steps, max(0.3, 1 - 200 / steps))
    return max((momentum for momentum in MOMENTA if momentum <= round(limit, 6)), default=0.0)


def rate_for(momentum: float, topology: str | None = None) -> float:
    """Returns the outer learning rate for a momentum. A higher one would make pairs of workers diverge.

    Nesterov's step takes a worker rate x (1 + momentum) of the way to the mix. The exponential graph gains from hitting it.
    """
    return round(min(1.0, 1.05 / (1 + momentum) if topology == "exponential" else 1.15 - momentum / 2), 2)
