"""Times the commands as whole processes, and sampling beside greedy decoding. It prints a line of JSON for each."""

import functools
import json
import os
import pathlib
import statistics
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from typing import Any

from scape_gasloc import models
from scripts.bench._speed.steps import cpu_secs

# Megabytes of text, and the layers of a Llama of width 256.
_SIZES = {"small": (1, 2), "large": (10, 20)}
_TRAIN = (
    "train --config tiny --data.source tokens --run.folder run --model.vocab_size 1024 --model.n_layers {layers} "
    "--model.width 256 --model.ff_width 704 --mesh.data 2 --run.steps 2"
)
_COMMANDS = {
    "`prepare`": r"prepare --source text.txt --separator \n\n\n --tokenizer train:1024 --out tokens",
    "`train` for two steps, with a save": _TRAIN,
    "`train --resume` for one, with a restore": "train --resume run --run.steps 3",
    "`evaluate`": "evaluate run --tokens tokens/validation.tokens --most-tokens 4096",
    "`generate`": "generate run --tokens 16",
    "`export`": "export run --out exported",
    "`import`": "import exported",
    "`compare`": "compare run --out plot.png",
    "`plan`": "plan --config llama500m --bandwidth 10gbit --model.n_layers {layers}",
}
_LIBRARY = pathlib.Path(sysconfig.get_path("stdlib"))
_DECODERS = {"small": (4, 256, 8000), "large": (10, 512, 49152)}  # layers, width, vocabulary


def _run(arguments: str, folder: pathlib.Path) -> dict[str, Any]:
    """Returns a command's CPU seconds with those of its children, and the peak bytes of its largest process."""
    command = [sys.executable, "-m", "scape_gasloc", *arguments.split()]
    with (folder / "output.txt").open("w+") as output:
        process = subprocess.Popen(command, cwd=folder, stdout=output, stderr=output)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise RuntimeError(f"{arguments} failed:\n{(folder / 'output.txt').read_text()[-2000:]}")
    return {"secs": usage.ru_utime + usage.ru_stime, "peak": 1024 * usage.ru_maxrss}


def _commands(size: str) -> Iterator[dict[str, Any]]:
    megabytes, layers = _SIZES[size]
    files = sorted(x for x in _LIBRARY.rglob("*.py") if not {"test", "site-packages"} & {*x.parts})
    text = "".join(x.read_text(encoding="utf-8") for x in files)
    with tempfile.TemporaryDirectory() as name:
        (pathlib.Path(name) / "text.txt").write_text(text[: megabytes * 10**6], encoding="utf-8")
        for command, arguments in _COMMANDS.items():
            yield {"command": command} | _run(arguments.format(layers=layers), pathlib.Path(name))


def _sampling(size: str) -> dict[str, Any]:
    """Returns the time of `generate` with its command's default sampling over that of greedy decoding."""
    layers, width, vocabulary = _DECODERS[size]
    config = models.LlamaConfig(
        vocab_size=vocabulary, n_layers=layers, width=width, ff_width=3 * width, n_heads=8, max_length=128
    )
    params = models.init_params(config, 0)

    def secs(*sampling: Any) -> float:
        tokens = functools.partial(models.generate, config, params, [[1]], 24, models.Sampling(*sampling))
        return cpu_secs(lambda: list(tokens()))

    _, *ratios = (secs(0.8, 0, 0.95) / secs() for _ in range(6))  # the first has compiled
    return {"command": "default sampling over greedy", "ratio": statistics.median(ratios)}


def main(size: str) -> None:
    for result in (*_commands(size), _sampling(size)):
        print(json.dumps(result), flush=True)
