"""The figures of real processes meet in one round trip."""

import sys

from scape_gasloc.launch import Cluster
from tests.helpers import long

PROCESS = """
import os
import jax
import numpy as np
from scape_gasloc.distributed import _host_collectives

own, address = int(os.environ["JAX_PROCESS_ID"]), os.environ["JAX_COORDINATOR_ADDRESS"]
jax.distributed.initialize(address, 3, own, cluster_detection_method="deactivate", coordinator_bind_address=address)
figures = np.array([[n, -0.0, np.nan] for n in range(6)], np.float32)
with jax.set_mesh(jax.sharding.Mesh(jax.devices(), ("data",))):
    found = _host_collectives.all_gather(figures[2 * own : 2 * own + 2])
assert (found.shape, found.dtype, found.tobytes()) == (figures.shape, figures.dtype, figures.tobytes())
sharding, gather = _host_collectives._make_all_gather()
text = gather.lower(jax.ShapeDtypeStruct((3, 7), np.int32, sharding=sharding)).compile().as_text()
assert [text.count(f" {name}(") for name in ("all-to-all", "all-gather", "all-reduce")] == [1, 0, 0]
"""


@long
def test_processes_with_two_devices_gather_every_bit_by_one_all_to_all():
    said, environment = [], {"JAX_NUM_CPU_DEVICES": "2"}
    with Cluster(3) as cluster:
        cluster.start(
            [sys.executable, "-c", PROCESS],
            environment=environment,
            on_line=lambda n, text: said.append(text),
        )
        assert cluster.wait(120) == 0, "\n".join(said)
