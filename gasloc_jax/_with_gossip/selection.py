"""Selects the arrays that gossip exchanges, from `wrt` or else from what the step's programs train.

Arrays go by their index in the flattened state. A slot is the room in the gossip state for one array's anchor and outer
momentum, and has the index of the array for which `init` made it. A program is one trace of the step, and its `Roles` say
what it does with each array. Flags are the step's static arguments. `ask` raises an error that suggests a `wrt`.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple, NoReturn

from _scape_common._compat import warn
from gasloc_jax._with_gossip.dataflow import Roles
from gasloc_jax._with_gossip.slots import Slots


class Selection(NamedTuple):
    """Says what happens to the state's arrays at the end of a round.

    Attributes:
      exchanged: slot -> the array that is exchanged in it, which is the slot's own, its master weight, or one that has
        no slot because an untrained array of its shape stands before it.
      copies: array -> the exchanged master weight from which it is cast again.
      changing: the local arrays that the step changes.
    """

    exchanged: dict[int, int]
    copies: dict[int, int]
    changing: set[int]


class AmbiguousStep(ValueError):
    """It is unknown what to exchange, or the gossip state has no room for it."""


def select(
    slots: Slots, programs: Sequence[Roles], is_explicit: bool, has_flags: bool, before: Selection
) -> Selection:
    """Returns which arrays to exchange, given all programs so far. With `has_flags`, later ones may train other arrays.

    `is_explicit` says that the user gave a `wrt`, and `before` is the previous selection.

    Raises:
      AmbiguousStep: the step is ambiguous, or trains arrays without a slot. The message gives a `wrt`.
    """
    copies = _lasting_copies(programs)
    changed = set().union(*(x.changed for x in programs))
    if is_explicit:
        trained = known_trained = {copies.get(i, i) for i in slots.indices}
    else:
        known_trained = set().union(*(_trained_indices(x, slots) for x in programs))
        trained = known_trained
        if has_flags:  # What no program has changed yet may be trained under another flag.
            trained = known_trained | (slots.plausible - changed)
    exchanged = _assign_slots(slots, trained, copies, before, may_take_spare=not has_flags)
    if missing := set(exchanged) - slots.indices:
        problem = f"the step trains {slots.paths(missing)}, which step.init could not tell from the state"
        ask(slots, problem, known_trained)
    if not exchanged:
        ask(slots, "the step updates no array of its state from the gradient of that array", slots.indices)
    copies = {i: j for i, j in copies.items() if j in trained}
    return Selection(exchanged, copies, changed - trained - set(copies))


def _lasting_copies(programs: Sequence[Roles]) -> dict[int, int]:
    """Returns array -> master weight, for the copies that every program casts again if it changes the master."""
    copies = {i: j for x in programs for i, j in x.copies.items()}
    return {i: j for i, j in copies.items() if all(i in x.copies for x in programs if j in x.changed)}


def _assign_slots(
    slots: Slots, trained: set[int], copies: dict[int, int], before: Selection, may_take_spare: bool
) -> dict[int, int]:
    """Maps each slot to the trained array that takes it. An array without a slot is listed under its own index."""
    slot_of_master = {master: copy for copy, master in copies.items() if copy in slots.indices}
    # Master weights take the slot of their copy.
    exchanged = {i if i in slots.indices else slot_of_master.get(i, i): i for i in trained}
    previous_slot = {i: slot for slot, i in before.exchanged.items()}
    for i in sorted(set(exchanged) - slots.indices):
        slot = previous_slot.get(i)  # An array keeps its slot, where its anchor is.
        if slot is None and may_take_spare:
            slot = slots.find_spare(i, {*exchanged, *before.exchanged})
        if slot is not None and slot not in exchanged:
            exchanged[slot] = exchanged.pop(i)
    return exchanged


def _trained_indices(roles: Roles, slots: Slots) -> set[int]:
    """Returns the arrays that one program trains. Raises AmbiguousStep if its dataflow does not tell."""
    if not roles.differentiates:
        why = "the step does not call jax.grad, so it is unknown which arrays are parameters"
        if not slots.is_first_model:
            ask(slots, why, slots.indices)
        if others := roles.changed & slots.candidates - slots.indices:
            warn(
                f"{why}. Gossip uses wrt={slots.paths(slots.indices)}, and {slots.paths(others)} stay local. Pass wrt=."
            )
        return slots.indices
    if roles.overwritten:
        why = f"the step computes {slots.paths(roles.overwritten)} anew from other state, which would undo each exchange"
        ask(slots, why, roles.changed & slots.candidates)
    if slots.are_all_tracked:  # also those whose gradients are written by hand
        learning = {i for i in roles.learning if i in slots.indices}
        return roles.trained | {i for i in learning if slots.has_moment(i, roles.learning[i])}
    if unclear := {j for i, j in roles.coupled if {i, j} <= slots.indices}:
        why = f"the step couples its parameters with {slots.paths(unclear)}, which may be weights too, or moments"
        ask(slots, why, roles.trained - unclear)
    return roles.trained - {j for _, j in roles.coupled}


def ask(slots: Slots, why: str, suggestion: Collection[int]) -> NoReturn:
    raise AmbiguousStep(
        f"{why}. Tell with_gossip which weights to exchange, as in wrt={slots.paths(suggestion)}."
    )
