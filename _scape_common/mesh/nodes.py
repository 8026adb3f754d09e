"""Finds out how the workers of a mesh lie on nodes, whose devices share one network link."""

import math

import jax
import numpy as np
from jax.sharding import AbstractMesh, Mesh

FLAT_MESH = "the mesh wastes the link between its nodes"  # how the libraries' warnings begin


def count_nodes(mesh: Mesh | AbstractMesh, axes: tuple[str, ...]) -> int:
    """Returns the number of nodes that a collective over `axes` spans, or 1 if that is unknown.

    A trace sees only an abstract mesh, which is taken to hold all devices in their order.
    """
    if jax.process_count() == 1 or not axes or not set(axes) <= set(mesh.axis_names):
        return 1
    devices = list(mesh.devices.flat) if isinstance(mesh, Mesh) else jax.devices()
    if len(devices) != mesh.size:
        return 1
    # XLA gives the devices of one host, or of one fast interconnect, the same slice.
    nodes = [getattr(x, "slice_index", 0) for x in devices]
    if len(set(nodes)) == 1 and devices[0].platform == "cpu":  # processes on one host emulate nodes
        nodes = [x.process_index for x in devices]
    dims = [mesh.axis_names.index(a) for a in axes]
    grid = np.moveaxis(np.reshape(nodes, mesh.axis_sizes), dims, range(len(axes)))
    # Each column holds the devices of one collective, and the first stands for all.
    columns = grid.reshape(math.prod(mesh.shape[a] for a in axes), -1)
    return len(np.unique(columns[:, 0]))


def node_mesh_advice(axis: str, nodes: int) -> str:
    return (
        f"Make each node one worker, by Mesh(np.reshape(jax.devices(), ({nodes}, -1)), ({axis!r}, 'gpu')), and shard the "
        "batch over both axes."
    )
