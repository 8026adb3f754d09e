"""The memory of a trainer on a CPU, alone and as one of two members of a swarm on loopback, beside its own estimate.

    python scripts/bench/swarm_memory.py --out runs/swarm-memory

The model has 35.7 M parameters. A round is one step on 16 tokens, so that activations hide nothing. Figures are the peak of
resident memory in bytes a parameter, less that of the same run with a model of next to no size.
"""

import contextlib
import dataclasses
import pathlib
import shutil

from gasloc_jax.swarm._access import free_address
from scape_gasloc import models
from scape_gasloc.checkpoint import runs
from scape_gasloc.commands import _cli
from scape_gasloc.data.corpus import prepare_stdlib
from scape_gasloc.report import metrics
from scape_gasloc.train._memory import estimate_memory
from scripts.bench._lib.common import provenance, save
from scripts.bench._lib.processes import Group
from scripts.bench._lib.study import Row, markdown
from scripts.bench._swarm.chaos import arguments

LARGE = ("--model.width=512", "--model.n_layers=12", "--model.ff_width=1408")
CASES = {
    "alone": (1, ()),
    "swarm": (2, ()),
    "swarm, int8": (2, ("--outer.payload_dtype=int8",)),
    "swarm, int4": (2, ("--outer.payload_dtype=int4",)),
}


@dataclasses.dataclass(frozen=True)
class Settings:
    """The memory of a member."""

    out: pathlib.Path
    """Folder for memory.json."""
    rounds: int = 43
    """Rounds of each run."""
    cases: tuple[str, ...] = tuple(CASES)
    """Cases to run."""


def peaks(work: pathlib.Path, members: int, rounds: int, *flags: str) -> list[int]:
    """The peak after each round, of the member that needs most."""
    words = [
        *arguments(rounds, 0),
        "--outer.local_steps=1",
        "--data.global_batch=1",
        "--data.length=16",
        *flags,
    ]
    words += ["--log.every=1", "--checkpoint.every=0", "--eval.final_batches=1", "--run.folder=run"]
    if members > 1:
        words += [f"--swarm.join={free_address()}", f"--swarm.wait_for={members}", "--swarm.wait_secs=60"]
    shutil.rmtree(work, ignore_errors=True)
    folders = [work / str(number) for number in range(members)]
    with contextlib.ExitStack() as stack:
        for folder in folders:
            folder.mkdir(parents=True)
        for group in [stack.enter_context(Group(folder, tuple(words), 1)) for folder in folders]:
            if group.codes(300.0 + 30 * rounds) != [0]:
                raise RuntimeError(f"a run failed, and printed:\n{group.told(0)[-3000:]}")
    found = ([x["memory_bytes"] for x in metrics.read(folder / "run") if "loss" in x] for folder in folders)
    return max(found, key=max)


def main(settings: Settings) -> None:
    if set(settings.cases) - set(CASES) or settings.rounds < 3:
        raise ValueError(f"cases must be among {', '.join(map(repr, CASES))}, and rounds at least 3.")
    prepare_stdlib()
    work, rows = settings.out / "work", list[Row]()
    program = peaks(work, 1, 3)[-1]
    for case in settings.cases:
        members, flags = CASES[case]
        found = [peak - program for peak in peaks(work, members, settings.rounds, *LARGE, *flags)]
        config = runs.load_config(work / "0" / "run")
        figures = {"estimate": estimate_memory(config, devices=1).total_bytes}
        figures |= {"after 3 rounds": found[2], f"after {settings.rounds}": found[-1]}
        parameters = models.num_params(config.model.build())
        rows.append({"run": case} | {name: round(x / parameters, 1) for name, x in figures.items()})
        print(case, *(round(x / parameters) for x in found), flush=True)
    shutil.rmtree(work)
    result = provenance("bench/swarm_memory") | {"program_bytes": program, "rows": rows}
    save(settings.out / "memory.json", result, indent=1)
    print(markdown(rows))


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
