"""Times each command and its baseline in baselines.py as whole processes. It prints a line of JSON for each.

This process imports no JAX, since Linux counts a parent's memory into the peak of its child.
"""

import json
import os
import pathlib
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Sequence

from scripts.bench._speed import baselines

# Megabytes of text, and the layers of a Llama or the workers of `launch`.
_SIZES = {"small": (1, 2), "large": (10, 20)}
_TRAIN = (
    f"train --config tiny --data.source tokens --run.folder run --model.vocab_size {baselines.VOCABULARY} "
    f"--model.width {baselines.WIDTH} --model.ff_width {baselines.FF_WIDTH} --model.max_length {baselines.LENGTH} "
    "--model.n_layers {count} --mesh.data 2 --run.steps 2"
)
_COMMANDS = {
    "`prepare`": (
        rf"prepare --source text.txt --separator \n\n\n --tokenizer train:{baselines.VOCABULARY} --out tokens",
        baselines.prepare,
    ),
    "`train` for two steps": (_TRAIN, baselines.train),
    "`train --resume` for one": ("train --resume run --run.steps 3", baselines.resume),
    "`evaluate`": (
        f"evaluate run --tokens tokens/validation.tokens --most-tokens {baselines.SCORED_TOKENS}",
        baselines.evaluate,
    ),
    "`generate`": (f"generate run --tokens {baselines.NEW_TOKENS}", baselines.generate),
    "`export`": ("export run --out exported", baselines.export),
    "`import`": ("import exported", baselines.load),
    "`compare`": ("compare run --out plot.png", baselines.compare),
    "`plan`": ("plan --config llama500m --bandwidth 10gbit --model.n_layers {count}", baselines.plan),
    "`launch`": ("launch --workers {count} -- {python} -c pass", baselines.launch),
}
_LIBRARY = pathlib.Path(sysconfig.get_path("stdlib"))


def _run(arguments: Sequence[str], folder: pathlib.Path) -> dict[str, float]:
    """Returns Python's CPU seconds with those of its children, and the peak bytes of its largest process."""
    # Without bytecode, each process would take seconds longer than after an installation.
    environment = os.environ | {"JAX_NUM_CPU_DEVICES": "2", "PYTHONDONTWRITEBYTECODE": ""}
    with (folder / "output.txt").open("w+") as output:
        command = [sys.executable, *arguments]
        process = subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=output)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise RuntimeError(f"{' '.join(arguments)} failed:\n{(folder / 'output.txt').read_text()[-2000:]}")
    return {"secs": usage.ru_utime + usage.ru_stime, "peak": 1024 * usage.ru_maxrss}


def _write_text(path: pathlib.Path, size: int) -> None:
    files = sorted(x for x in _LIBRARY.rglob("*.py") if not {"test", "site-packages"} & {*x.parts})
    with path.open("wb") as text:
        for file in files:
            if text.tell() < size:
                text.write(file.read_bytes())


def main(size: str) -> None:
    megabytes, count = _SIZES[size]
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        _write_text(folder / "text.txt", megabytes * 10**6)
        for command, (words, function) in _COMMANDS.items():
            arguments = [x.format(count=count, python=sys.executable) for x in words.split()]
            result = _run(["-m", "scape_gasloc", *arguments], folder)
            baseline = _run(["-P", baselines.__file__, function.__name__, str(count)], folder)
            print(
                json.dumps({"command": command, "input": count, **result, "baseline": baseline}), flush=True
            )
