"""The best rounds for a budget of bytes: the same search for GASLoC and for DiLoCo."""

import dataclasses
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from scripts.bench._lib.english import on_grid
from scripts.bench._lib.english_run import Run
from scripts.bench._lib.revisions import PLAIN_INT4
from scripts.bench._lib.study import Study, climb

BUDGETS = (25, 100)  # times fewer bytes than float32 gradients in every step
INT4 = "GASLoC in `int4`"
_PEERS = {"random_pairs": 1, "exponential": 1, "random_ring": 2}
# Bits per parameter, with the scales of blocks. Gossip's int4 also has its samples and small leaves.
_BITS = {"bfloat16": 16.0, "int8": 8.125, "int4": 4.22, PLAIN_INT4: 4.125, "int2": 2.125, "int1": 1.125}
# Method -> the (graph, payload) that it tries. The budget then gives the length of a round.
FORMS = {
    "GASLoC": [*((graph, "int8") for graph in _PEERS), ("random_pairs", "bfloat16")],
    # Without random signs, int4 ends lower at this size.
    "DiLoCo": [("complete", payload) for payload in ("int2", "int1", PLAIN_INT4, "int8")],
    INT4: [("exponential", "int4")],
}
INNER = ("whitened adamw", "muon", "adamw")
LADDERS: dict[str, Sequence[Any]] = {
    "outer_momentum": (0.0, 0.3, 0.5, 0.7, 0.8, 0.9),
    "rate": [on_grid(0.002 * 2 ** (i / 2)) for i in range(13)],
    "momentum": (0.0, 0.5, 0.8, 0.9, 0.95, 0.975),
    "embedding_rate": [on_grid(0.008 * 2**i) for i in range(7)],
    "b2": (0.99, 0.999),
    "weight_decay": (0.00625, 0.025, 0.1),
    "outer_rate": (0.5, 0.7, 1.0, 1.4, 2.0),
}


@dataclasses.dataclass(frozen=True)
class Choice:
    """What the search moves.

    Attributes:
      inner: one of `INNER`; `momentum` is its own, for all parameters.
      rate, embedding_rate: the inner ones times outer_rate / (1 - outer_momentum), by which the outer step lengthens a
        steady drift. Their best values then hardly depend on the outer step, so one setting can be tuned after the other.
      is_delayed: whether an exchange has half a round to arrive.
    """

    budget: int
    form: tuple[str, str]
    inner: str = INNER[0]
    rate: float = 0.016
    embedding_rate: float = 0.128
    momentum: float = 0.9
    b2: float = 0.999
    weight_decay: float = 0.025
    outer_rate: float = 1.0
    outer_momentum: float = 0.5
    is_delayed: bool = False

    def run(self) -> Run:
        (graph, payload), gain = self.form, self.outer_rate / (1 - self.outer_momentum)
        optimizer, dense = self.inner.split()[-1], 2 * (Run.workers - 1) / Run.workers
        bits = _BITS[payload] * (dense if graph == "complete" else _PEERS[graph])
        local_steps = max(1, round(self.budget * bits / (32 * dense)))
        run = Run(
            optimizer,
            whiten=self.inner.startswith("whitened"),
            outer="diloco" if graph == "complete" else "gasloc",
            graph=graph,
            payload=payload,
            local_steps=local_steps,
            delay=self.is_delayed * (local_steps // 2),
            rate=float(f"{self.rate / gain:.3g}"),
            embedding_rate=float(f"{self.embedding_rate / gain:.3g}"),
            b1=self.momentum,
            b2=self.b2,
            weight_decay=self.weight_decay,
            momentum=self.momentum if optimizer == "muon" else 0.0,
            outer_rate=self.outer_rate,
            outer_momentum=self.outer_momentum,
        )
        return run.in_whole_rounds(run.steps)


def best_rounds(study: Study[Run], method: str, budget: int) -> Choice:
    """Finds the form of the exchange, the inner optimizer and the numbers in turn, and then checks the form and a delay.

    A tighter budget starts from the result of the wider one, and int4 from that of GASLoC in int8, with a shorter search.
    """

    def loss(choice: Choice) -> float:
        return study.loss(choice.run())

    def tune(choice: Choice, *names: str) -> Choice:
        for name in names:
            choice = climb(choice, [replace(choice, **{name: x}) for x in LADDERS[name]], loss)
        return choice

    def best_form(choice: Choice) -> Choice:
        return min((replace(choice, form=form) for form in FORMS[method]), key=loss)

    if method == INT4:
        choice = replace(best_rounds(study, "GASLoC", budget), form=FORMS[method][0])
        choice = min(choice, replace(choice, inner="muon", rate=0.0226, momentum=0.9), key=loss)
        choice = tune(choice, "outer_momentum", "rate")
        return choice if budget == BUDGETS[0] else tune(choice, "momentum", "outer_rate")
    if budget == BUDGETS[0]:
        choice = best_form(Choice(budget, FORMS[method][0]))
        choice = min((tune(replace(choice, inner=x), "rate", "momentum") for x in INNER), key=loss)
        # In gossip the outer step also overshoots the peer, so only a lower outer rate bears more momentum.
        choice = best_form(tune(choice, *LADDERS, "outer_momentum", "outer_rate"))
    else:
        choice = best_form(replace(best_rounds(study, method, BUDGETS[0]), budget=budget))
        # Plain AdamW is far behind by then.
        choice = min((tune(replace(choice, inner=x), "rate") for x in INNER[:2]), key=loss)
        choice = tune(choice, "outer_momentum", "momentum")
    choice = tune(choice, "rate")
    if budget == BUDGETS[0]:
        # In short rounds Muon has a second optimum without an outer step, to which no single setting leads.
        plain = Choice(budget, choice.form, "muon", rate=0.032, momentum=0.95, outer_momentum=0.0)
        choice = min(choice, tune(plain, "rate"), key=loss)
    return min(choice, replace(choice, is_delayed=True), key=loss)
