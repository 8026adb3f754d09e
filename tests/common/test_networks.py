"""Which network NCCL takes, and how the hosts of a TPU pod find each other."""

import ipaddress
import os
import shutil
import socket
import subprocess
import sys

import jax
import psutil
import pytest
from jax._src.clusters import cloud_tpu_cluster

from _scape_common import _compat
from _scape_common.hosts import consistency, join, nccl
from _scape_common.hosts.group import Flags, Group, describe
from tests.helpers import long

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="NCCL and TPUs need Linux")

ADDRESSES = {
    "127.0.0.1": "lo", "10.7.0.1": "lo", "192.168.1.5": "eth0", "10.8.0.1": "eth0:1", "10.9.0.1": "wg0", "fd00::1": "wg0",
}  # fmt: skip
SLURM = {
    "SLURM_JOB_ID": "7", "SLURM_STEP_NODELIST": "10.9.0.1,n2", "SLURM_NTASKS": "2", "SLURM_PROCID": "1",
    "SLURM_LOCALID": "0",
}  # fmt: skip
ADDRESS = "JAX_COORDINATOR_ADDRESS"


@pytest.mark.parametrize(
    ("environment", "flags", "is_by_hand"),
    [
        (SLURM, Flags("first:1", 2, 1), True),
        ({ADDRESS: "first:1", "JAX_NUM_PROCESSES": "2", "JAX_PROCESS_ID": "1"}, Flags(), True),
        (SLURM, Flags(), False),
        (SLURM | {ADDRESS: "n1:1"}, Flags(), False),
        (SLURM | {ADDRESS: "10.9.0.1:1"}, Flags(), True),
        (SLURM, Flags("[fd00::1]:1"), True),
        (
            {ADDRESS: "llama-0.workers:1", "JAX_NUM_PROCESSES": "2", "JOB_COMPLETION_INDEX": "1"},
            Flags(),
            False,
        ),
    ],
)
def test_a_schedulers_names_do_not_choose_the_network(environment, flags, is_by_hand):
    assert describe(environment, flags).is_by_hand == is_by_hand


@pytest.fixture
def bind(monkeypatch, tmp_path):
    """Returns a function that binds the collectives on a host with `ADDRESSES`, and returns NCCL's variables."""
    found = [(name, ipaddress.ip_address(x)) for x, name in ADDRESSES.items()]
    monkeypatch.setattr(nccl, "_interface_addresses", lambda: found)
    monkeypatch.setattr(nccl, "_RDMA_ADAPTERS", tmp_path)
    monkeypatch.setattr(join, "set_gloo_address", lambda address: None)

    def bind(local, first=None, is_by_hand=True, **given):
        with monkeypatch.context() as patch:
            patch.setattr(os, "environ", given)
            patch.setattr(join, "broadcast_text", lambda topic, text: first or text)
            join._bind_collectives(Group(2, int(bool(first)), "first:1", is_by_hand=is_by_hand), {local})
        return " ".join(given.values())

    return bind


def test_nccl_takes_the_interface_on_which_the_hosts_met(bind):
    assert bind("10.9.0.1") == bind("127.0.0.1", first="10.9.0.1") == "=wg0"
    assert bind("10.8.0.1") == "=eth0"
    assert bind("fd00::1") == "=wg0 AF_INET6"
    assert bind("127.0.0.1") == bind("::1", is_by_hand=False) == "lo"
    assert bind("10.9.0.1", NCCL_SOCKET_IFNAME="ib") == "ib"
    assert bind("10.9.0.1", is_by_hand=False) == ""


def test_the_output_says_where_gradients_travel(bind, capsys, tmp_path):
    bind("10.9.0.1")
    assert "met on wg0" in (said := capsys.readouterr().out) and "InfiniBand" not in said
    (tmp_path / "mlx5_0").touch()
    bind("10.9.0.1")
    assert "NCCL_NET=Socket" in capsys.readouterr().out
    assert (
        bind("10.7.0.1", first="10.9.0.2") == "" and "cannot be bound to 10.7.0.1" in capsys.readouterr().out
    )


def test_the_interfaces_are_those_that_psutil_lists():
    expected = {
        (name, ipaddress.ip_address(x.address.partition("%")[0]))
        for name, addresses in psutil.net_if_addrs().items()
        for x in addresses
        if x.family in (socket.AF_INET, socket.AF_INET6)
    }
    assert expected and set(nccl._interface_addresses()) == expected


TWO_NETWORKS = """
interface() {
    ip link add "$1" type veth peer name "peer-$1" && ip address add "$2/24" dev "$1" && ip link set "$1" up &&
        ip link set "peer-$1" up
}
ip link set lo up && interface eth0 192.168.1.5 && interface wg0 10.9.0.1 || exit 77
"$0" -c "$1" 1 & "$0" -c "$1" 0; wait
"""
JOIN = """
import os, sys, scape_jax
scape_jax.join_hosts("10.9.0.1:12345", 2, int(sys.argv[1]), timeout_secs=120)
os.write(1, f"interface {os.environ.get('NCCL_SOCKET_IFNAME')}\\n".encode())
"""


@long
def test_hosts_that_are_joined_in_a_vpn_keep_nccl_there(monkeypatch):
    if not shutil.which("unshare") or subprocess.run(["unshare", "-rn", "true"]).returncode:
        pytest.skip("needs network namespaces")
    monkeypatch.delenv("NCCL_SOCKET_IFNAME", raising=False)
    command = ["unshare", "-rn", "sh", "-c", TWO_NETWORKS, sys.executable, JOIN]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    if done.returncode == 77:
        pytest.skip("needs iproute2 and veth")
    assert done.stdout.count("interface =wg0\n") == 2 and done.stdout.count("met on wg0") == 1, done


@pytest.fixture
def metadata(monkeypatch):
    """Puts JAX on a host with TPUs. The dictionary stands in for the cloud's metadata, which is never asked."""
    values = {}

    def get_metadata(key):
        if key not in values:
            raise ConnectionError("no metadata")
        return values[key], 200

    monkeypatch.setattr(cloud_tpu_cluster, "get_metadata", get_metadata)
    monkeypatch.setattr(cloud_tpu_cluster, "running_in_cloud_tpu_vm", True)
    monkeypatch.setattr(cloud_tpu_cluster.BaseTpuCluster, "wait_for_coordinator", lambda *_: None)
    monkeypatch.delenv("TPU_SKIP_MDS_QUERY", raising=False)
    platforms = jax.config.jax_platforms
    jax.config.update("jax_platforms", "tpu,cpu")
    _compat.tpu_pod.cache_clear()
    yield values
    jax.config.update("jax_platforms", platforms)
    _compat.tpu_pod.cache_clear()


def test_the_hosts_of_a_tpu_pod_find_each_other(metadata):
    metadata |= {"agent-worker-number": "1", "worker-network-endpoints": "first,second", "tpu-env": ""}
    assert describe({}) == Group(2, 1, "first:8482", "the TPU pod")
    assert describe({}, Flags(processes=1)) == Group()
    assert consistency.has_accelerators()


def test_a_hosted_notebook_with_tpus_is_alone(metadata, monkeypatch):
    monkeypatch.setenv("TPU_SKIP_MDS_QUERY", "1")
    monkeypatch.setenv("TPU_WORKER_HOSTNAMES", "localhost")
    assert join.join_hosts() == 1


def test_a_tpu_host_without_metadata_does_not_train_alone_unasked(metadata):
    with pytest.raises(ValueError, match=r"part of a pod: no metadata.* --processes 1"):
        describe({})
    assert describe({}, Flags("first:1", 2, 0)).count == 2
