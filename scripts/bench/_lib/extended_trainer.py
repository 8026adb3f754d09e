"""`scape-gasloc train` with options that only the studies need. It resumes if its folder holds a run."""

import argparse
import dataclasses
import functools
import pathlib
import sys

import numpy as np

import scape_jax
from scape_gasloc import models
from scape_gasloc.commands import pretrain
from scape_gasloc.data.token_file import TokenFile
from scape_gasloc.report import CONFIG_FILE
from scape_jax._scape.compensated import waits
from scape_jax.methods import METHODS
from scripts.bench._lib.rivals import RIVALS


def set_momentum(momentum: float) -> None:
    """Sets the momentum of Muon and of onebit, which the trainer leaves at their defaults."""
    for name in ("muon", "onebit"):
        build = functools.partial(METHODS[name].build, momentum=momentum)
        METHODS[name] = dataclasses.replace(METHODS[name], build=build)


def split_text(parts: int) -> None:
    """Makes the n-th block of a training batch's rows read only the n-th part of the text, which is sorted by source."""
    read_windows = TokenFile.read_windows

    def read_own_part(file: TokenFile, starts: np.ndarray, length: int) -> np.ndarray:
        if file.path.name == "train.tokens":
            size, part = len(file) // parts, np.arange(len(starts)) * parts // len(starts)
            starts = part * size + starts % (size - length)
        return read_windows(file, starts, length)

    TokenFile.read_windows = read_own_part  # type: ignore[method-assign, assignment]


def leave_out(part: str) -> None:
    """Switches off a part of SCAPE's compensated rule. The agreement's two bits are still sent."""
    step_length = waits.step_length
    if part == "look-ahead":
        waits._LOOK_AHEAD = 0.0
    else:
        waits.step_length = lambda opts, tau, agreement, count: step_length(opts, tau, agreement**0, count)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--bench.momentum", dest="momentum", type=float)
    parser.add_argument("--bench.text_parts", dest="text_parts", type=int, help="one for each worker")
    parser.add_argument("--bench.rival", dest="rival", choices=RIVALS, help="replaces --optimizer.bits 2")
    parser.add_argument("--bench.without", dest="without", choices=("look-ahead", "agreement"))
    parser.add_argument("--run.folder", dest="folder", type=pathlib.Path, required=True)
    options, flags = parser.parse_known_args()
    if options.momentum is not None:
        set_momentum(options.momentum)
    if options.text_parts:
        split_text(options.text_parts)
    if options.without:
        leave_out(options.without)
    if options.rival:
        config, _ = pretrain.parse(flags)
        rival = RIVALS[options.rival](models.abstract_params(config.model.build()), config.mesh.data)
        scape_jax.compress = lambda *_, **__: rival
    if (options.folder / CONFIG_FILE).exists():
        return pretrain.main(["--resume", str(options.folder)])
    return pretrain.main([*flags, "--run.folder", str(options.folder)])


if __name__ == "__main__":
    sys.exit(main())
