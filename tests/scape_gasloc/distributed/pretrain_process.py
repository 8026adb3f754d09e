"""scripts/pretrain.py as it is, but that the steps of process 1 take NAP_SECS longer.

Usage: python -m tests.scape_gasloc.distributed.pretrain_process ARGUMENTS, with the variables of `distributed.join`.
"""

import runpy

from scape_gasloc.train import outer
from tests.scape_gasloc.distributed.rounds_process import slowed
from tests.scape_gasloc.runs_for_tests import PRETRAIN

if __name__ == "__main__":
    plain = outer.local_step
    outer.local_step = lambda *arguments, **named: slowed(plain(*arguments, **named))
    runpy.run_path(str(PRETRAIN), run_name="__main__")
