"""Binds stored results to the code that produced them: its commit, and the revision of each method that a run uses.

A method's revision is stored with a short trajectory, and rises when that changes (trajectories.py).
"""

import functools
import itertools
import json
import pathlib
from collections.abc import Iterable, Mapping
from typing import Any

from scape_gasloc.checkpoint.runs import _git_commit

TRAJECTORIES = pathlib.Path(__file__).with_name("trajectories.json")
PLAIN_INT4 = "int4, plain rotation"  # the all-reduce's int4 with random_signs=False
# Read at the import, since the checkout may move on while a study runs the code that it has loaded.
COMMIT = _git_commit()
CURRENT: dict[str, int] = {name: x["revision"] for name, x in json.loads(TRAJECTORIES.read_text()).items()}


def stamp(methods: Iterable[str]) -> dict[str, Any]:
    """Returns the entries that a new row stores beside its results."""
    return {"commit": COMMIT, "revisions": {name: CURRENT[name] for name in sorted(methods)}}


def outdated_methods(row: Mapping[str, Any]) -> list[str]:
    """Returns the methods whose rule has changed since a row was stored."""
    return [name for name, revision in row["revisions"].items() if revision != CURRENT.get(name)]


def is_current(row: Mapping[str, Any], source: pathlib.Path) -> bool:
    """Returns whether a row is up to date, and says once for each file and method if it is not."""
    for name in (changed := outdated_methods(row)):
        _report(source, name)
    return not changed


@functools.cache
def _report(source: pathlib.Path, method: str) -> None:
    print(f"Ignoring the runs of {method} in {source} that are not of its revision {CURRENT.get(method)}.")


def of_rounds(outer: str, payload: str = "float32") -> set[str]:
    """Returns the methods of rounds. Gossip and DiLoCo's all-reduce have different codecs of the same name."""
    if payload in ("float32", "bfloat16"):
        return {outer}
    return {outer, f"{'all-reduce' if outer == 'diloco' else 'gossip'} in {payload}"}


def of_flags(flags: str) -> set[str]:
    """Returns the methods that flags of the trainer name explicitly, with AdamW if they name no optimizer."""
    given = dict(itertools.pairwise(flags.split()))
    methods = {given.get("--optimizer.name", "adamw")}
    methods |= {name for name in ("whiten", "overlap") if given.get(f"--optimizer.{name}") == "True"}
    if given.get("--optimizer.rule") == "compensated":
        methods.add("compensated")
    if given.get("--optimizer.bits", "0") != "0" and "--bench.rival" not in given:
        methods.add("compress")
    if (outer := given.get("--outer.name", "none")) != "none":
        payload = given.get("--outer.payload_dtype", "float32")
        is_plain = (payload, given.get("--outer.random_signs")) == ("int4", "False")
        outer = "spice" if float(given.get("--outer.payload_density", 1)) < 1 else outer
        methods |= of_rounds(outer, PLAIN_INT4 if is_plain else payload)
    if given.get("--outer.group_size", "1") != "1":
        methods.add("groups")
    if "," in given.get("--outer.local_steps", "") or given.get("--outer.adapt") == "True":
        methods.add("uneven steps")
    return methods
