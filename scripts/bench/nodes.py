"""Counts on a network interface what the trainer sends between two hosts of four devices each.

    python scripts/bench/nodes.py --text data/ladder --out runs/nodes

The hosts are on this machine, each with its own boot id and interface. The command resumes where it was stopped.
"""

import dataclasses
import functools
import pathlib
import sys
import tempfile
from collections.abc import Iterator, Mapping
from typing import Any

from scape_gasloc import _json
from scape_gasloc.commands import _cli
from scape_gasloc.report import SUMMARY_FILE
from scripts.bench._lib import interface, journal
from scripts.bench._lib.common import make_links
from scripts.bench._lib.english import bind_to_text, shrink_flags
from scripts.bench._lib.processes import ROOT
from scripts.bench._lib.study import Study
from scripts.bench._lib.tables import Row
from scripts.bench._lib.trainer import Command

_AS_HOST = """
cat /proc/sys/kernel/random/uuid > "$0/boot_id$JAX_PROCESS_ID"
mount --bind "$0/boot_id$JAX_PROCESS_ID" /proc/sys/kernel/random/boot_id
exec "$@"
"""
_COMMON = (
    f"--config demo {shrink_flags(3.0, 8)} --model.tie_embeddings False --run.steps 16 --optimizer.name adamw "
    "--optimizer.whiten False --eval.final_batches 1"
)
_LOGGING = (
    "--eval.every 0 --checkpoint.every 0 --log.every 2 --log.tensorboard False --log.telemetry False "
    "--log.trackers scripts.bench.nodes:ByteCounter"
)
_STEPS, _ROUNDS = "--mesh.data 8", "--mesh.worker 8 --mesh.data 1"
_GASLOC = "--outer.name gasloc --outer.local_steps 1 --outer.payload_dtype"
# Name -> its flags, and those of a mesh with one worker for each device.
METHODS = {
    "`compress`": ("--optimizer.bits 2", _STEPS),
    "`onebit`": ("--optimizer.name onebit", _STEPS),
    "SCAPE, density 0.1": ("--optimizer.name scape --optimizer.rule paper --optimizer.density 0.1", _STEPS),
    "GASLoC in `int8`, per round": (f"{_GASLOC} int8", _ROUNDS),
    "GASLoC in `int4`, per round": (f"{_GASLOC} int4", _ROUNDS),
}


class ByteCounter:
    """A tracker that notes what the first host's interface has sent, with all headers."""

    def __init__(self, folder: pathlib.Path, settings: Mapping[str, Any]):
        self._path = folder / "sent.jsonl"

    def write(self, step: int, values: Mapping[str, Any]) -> None:
        if "loss" in values:
            journal.add(self._path, {"step": step, "bytes": interface.count_sent().bytes})

    def close(self) -> None:
        pass


def count_bytes(text: pathlib.Path, run: Command) -> Row:
    """Returns the bytes of a step, and the model's parameters."""
    environment = {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "4", "PYTHONPATH": str(ROOT)}
    with tempfile.TemporaryDirectory() as name, make_links(2) as cluster:
        folder = pathlib.Path(name) / "run"
        as_host = ["unshare", "--mount", "sh", "-ec", _AS_HOST, name]
        train = [sys.executable, "-m", "scape_gasloc", "train", *run.arguments().split(), *_LOGGING.split()]
        paths = [f"--data.source={text}", f"--run.folder={folder}"]
        cluster.start([*as_host, *train, *paths], environment=environment)
        if cluster.wait():
            raise ChildProcessError(cluster.failure)
        # SCAPE's first steps are dense, and the last line is written when no further step is under way.
        _, first, *_, last, _ = journal.read(folder / "sent.jsonl")
        parameters = _json.loads((folder / SUMMARY_FILE).read_text())["parameters"]
    return {
        "bytes": (last["bytes"] - first["bytes"]) / (last["step"] - first["step"]),
        "parameters": parameters,
    }


def table(study: Study[Command]) -> Iterator[Row]:
    for name, (flags, flat_mesh) in METHODS.items():
        row = {"bits per parameter and step": name}
        for column, mesh in (("one worker per device", flat_mesh), ("one per node", "")):
            run = study.result(Command(f"{_COMMON} {flags} {mesh}".strip(), rate=0.0113, b1=0.95))
            row[column] = f"{8 * run['bytes'] / run['parameters']:.2f}"
        yield row


@dataclasses.dataclass(frozen=True)
class Settings:
    """Runs on two hosts."""

    text: pathlib.Path
    """A folder that scape-gasloc prepare made, with at most 1,024 ids."""
    out: pathlib.Path
    """Folder for the runs and their table."""


def main(settings: Settings) -> None:
    bind_to_text(settings.out, settings.text)
    study = Study(settings.out / "runs.jsonl", functools.partial(count_bytes, settings.text.absolute()))
    study.fill([table])
    study.write({"bytes": table})


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
