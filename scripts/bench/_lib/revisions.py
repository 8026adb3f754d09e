"""Binds stored results to the code that produced them: its commit, and the revision of each method that a run uses.

A method's revision is stored with a short trajectory, and rises when that changes (trajectories.py).
"""

import functools
import hashlib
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


def outdated(row: Mapping[str, Any], methods: Iterable[str] = ()) -> list[str]:
    """Returns the methods whose rule differs from the row's. A row without revisions has the first of its `methods`."""
    stored = row.get("revisions", dict.fromkeys(methods, 1))
    return [name for name, revision in stored.items() if revision != CURRENT.get(name)]


def of_first_release(methods: Iterable[str]) -> dict[str, Any]:
    """Returns the revisions to assume in the formats of commit c301b51, some of whose rules precede revision 1."""
    earlier = ("onebit", "local_dadam", "all-reduce")
    return {"revisions": {name: 0 if name.startswith(earlier) else 1 for name in methods}}


def is_reusable(row: Mapping[str, Any], methods: Iterable[str], source: pathlib.Path) -> bool:
    """Returns whether a row is up to date, and says once for each file and method if it is not.

    Unlike a journal, a JSON file is rewritten without its outdated rows, so a copy of it is kept.
    """
    for name in (changed := outdated(row, methods)):
        _report(source, name)
    if changed and source.suffix == ".json" and source.is_file():
        _keep_copy(source)
    return not changed


def _keep_copy(source: pathlib.Path) -> None:
    content = source.read_bytes()
    copy = source.with_stem(f"{source.stem}-outdated-{hashlib.sha256(content).hexdigest()[:8]}")
    if not copy.exists():
        copy.write_bytes(content)
        print(f"The earlier results are kept in {copy}.")


@functools.cache
def _report(source: pathlib.Path, method: str) -> None:
    print(
        f"Ignoring the runs of {method} in {source} that do not record its present revision, {CURRENT.get(method)}."
    )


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
    if given.get("--optimizer.bits", "0") != "0":
        methods.add("compress")
    if outer := given.get("--outer.name"):
        payload = given.get("--outer.payload_dtype", "float32")
        is_plain = (payload, given.get("--outer.random_signs")) == ("int4", "False")
        methods |= of_rounds(outer, PLAIN_INT4 if is_plain else payload)
    if "," in given.get("--outer.local_steps", "") or given.get("--outer.adapt") == "True":
        methods.add("uneven steps")
    return methods
