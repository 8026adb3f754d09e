"""A worker of comm.py, which compiles and times the programs of a method by commands on its standard input.

{"prepare": METHOD}    -> {"bytes": ..., "steps": ...}
{"alone": REPEATS}     -> {"alone": [seconds], "compute": [seconds]} on this worker; all workers start together
{"whole": REPEATS}     -> {"secs": ..., "sent_bytes": ..., "sent_packets": ...} of one step or round
"""

import json
import pathlib
import sys
import time
from typing import Any

import jax
from jax.experimental.multihost_utils import sync_global_devices
from jax.sharding import Mesh

from _scape_common.memory.heap import keep_heap
from scape_gasloc.distributed import join
from scape_gasloc.distributed.programs import compile_once
from scape_gasloc.launch.workers import answer, commands
from scape_gasloc.models._presets import of_size
from scripts.bench._comm.programs import Programs, make_programs
from scripts.bench._lib.interface import count_sent


def _time_without_messages(programs: Programs, repeats: int) -> dict[str, list[float]]:
    secs: dict[str, list[float]] = {"alone": [], "compute": []}
    for name in repeats * [*secs]:
        sync_global_devices("bench_comm")
        start = time.perf_counter()
        getattr(programs, name)()
        secs[name].append(time.perf_counter() - start)
    return secs


def _time_whole(programs: Programs, repeats: int) -> dict[str, float]:
    sync_global_devices("bench_comm")
    before, start = count_sent(), time.perf_counter()
    for _ in range(repeats):
        programs.whole()
    secs = time.perf_counter() - start
    sync_global_devices("bench_comm")  # a worker that has received all may still be sending
    after = count_sent()
    totals = {
        "secs": secs,
        "sent_bytes": after.bytes - before.bytes,
        "sent_packets": after.packets - before.packets,
    }
    return {name: total / repeats for name, total in totals.items()}


def main(cache: pathlib.Path, task: dict[str, Any]) -> None:
    keep_heap()
    join()
    compile_once(cache)
    model, mesh = of_size(task["million"]), Mesh(jax.devices()[: jax.process_count()], ("all",))
    answer(jax=jax.__version__)
    for command in commands():
        if "prepare" in command:
            programs = make_programs(command["prepare"], model, mesh, task["rows"], task["local_steps"])
            answer(bytes=programs.bytes, steps=programs.steps)
        elif "alone" in command:
            answer(**_time_without_messages(programs, command["alone"]))
        else:
            answer(**_time_whole(programs, command["whole"]))


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]), json.loads(sys.argv[2]))
