"""scripts/pretrain.py as it is, and at its end a line of the groups of devices that were not connected at its start.

Usage: python -m tests.scape_gasloc.train.groups_process ARGUMENTS, with the variables of scape_gasloc.distributed.join.
"""

import runpy

from jax._src import distributed

from scape_gasloc import train
from scape_gasloc.train import _gloo_warmup
from tests.scape_gasloc.runs_for_tests import PRETRAIN


def connected():
    """By what gloo tells of them in JAX's store."""
    stored = distributed.global_state.client.key_value_dir_get_bytes("cpu:gloo")
    return {name.split("/")[1] for name, _ in stored}


def main():
    connect, run, found = _gloo_warmup.connect, train.train, []

    def noted(*arguments):
        connect(*arguments)
        found.append(connected())

    def told(*arguments, **options):
        outcome = run(*arguments, **options)
        print(f"connected: {len(found[0])}, later: {sorted(connected() - found[0])}", flush=True)
        return outcome

    _gloo_warmup.connect, train.train = noted, told
    runpy.run_path(str(PRETRAIN), run_name="__main__")


if __name__ == "__main__":
    main()
