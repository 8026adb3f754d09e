"""`scape-gasloc train` with options that only the studies need. It resumes if its folder holds a run."""

import argparse
import pathlib
import sys

from scape_gasloc import models
from scape_gasloc.commands import pretrain
from scape_gasloc.report import CONFIG_FILE
from scape_gasloc.train import optimizers
from scape_jax._scape.compensated import waits
from scripts.bench._lib.rivals import RIVALS


def leave_out(part: str) -> None:
    """Switches off a part of SCAPE's compensated rule. The agreement's two bits are still sent."""
    step_length = waits.step_length
    if part == "look-ahead":
        waits._LOOK_AHEAD = 0.0
    else:
        waits.step_length = lambda opts, tau, agreement, count: step_length(opts, tau, agreement**0, count)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--bench.rival", dest="rival", choices=RIVALS, help="replaces --optimizer.bits 2")
    parser.add_argument("--bench.without", dest="without", choices=("look-ahead", "agreement"))
    parser.add_argument("--run.folder", dest="folder", type=pathlib.Path, required=True)
    options, flags = parser.parse_known_args()
    if options.without:
        leave_out(options.without)
    if options.rival:
        config, _ = pretrain.parse(flags)
        rival = RIVALS[options.rival](models.abstract_params(config.model.build()), config.mesh.data)
        optimizers.COMPRESS = optimizers.COMPRESS._replace(build=lambda **_: rival)
    if (options.folder / CONFIG_FILE).exists():
        return pretrain.main(["--resume", str(options.folder)])
    return pretrain.main([*flags, "--run.folder", str(options.folder)])


if __name__ == "__main__":
    sys.exit(main())
