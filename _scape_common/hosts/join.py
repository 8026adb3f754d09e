"""Initializes `jax.distributed` among processes that have met and proved that they know the run's secret."""

import ipaddress
import os
import re
import tempfile
from collections.abc import Collection

import jax

from _scape_common._compat import OUR_LIBRARIES, set_gloo_address
from _scape_common.credentials import IDENTITY
from _scape_common.hosts.consistency import GPU_MODELS, installation_facts
from _scape_common.hosts.cpu_isa import use_common_instructions
from _scape_common.hosts.gpu_cache import disable_unshared_cache
from _scape_common.hosts.group import Flags, Group, describe
from _scape_common.hosts.nccl import INTERFACE, bind_nccl
from _scape_common.hosts.rendezvous import Meeting, Missing, rendezvous
from _scape_common.hosts.texts import broadcast_text

START_TIMEOUT_SECS = 300.0


def join_hosts(
    coordinator: str | None = None,
    processes: int | None = None,
    process: int | None = None,
    *,
    timeout_secs: float = START_TIMEOUT_SECS,
) -> int:
    """Joins a script's processes as the trainer does, in place of `jax.distributed.initialize`, and returns their number.

    Call it after your settings of JAX, and before JAX computes. Slurm, Open MPI, a TPU pod, `scape-gasloc launch` or JAX's
    variables supply the arguments that are left out. Without any of them it does nothing. A process that is alone on its
    node uses all of its GPUs. If you give the coordinator, NCCL uses the interface that leads there. Hosts that share no
    home folder need the same `SCAPE_SECRET`. Process 0 needs the package `cryptography`.

    Args:
      coordinator: HOST:PORT of process 0.
      processes: their number.
      process: the index of this one.
      timeout_secs: how long to wait for the others.

    Raises:
      ValueError: a process is missing, has another secret, or differs in its libraries or GPUs.

    Example:
      >>> join_hosts()  # in a process that no launcher has started
      1
    """
    try:
        group = describe(os.environ, Flags(coordinator, processes, process))
        if group.coordinator is None:
            return 1
        facts = installation_facts(OUR_LIBRARIES, on_cpu=jax.config.jax_platforms == "cpu")
        meeting = rendezvous(group, facts, timeout_secs)
    except ValueError as error:  # which names the trainer's flags
        text = str(error).replace("--start-timeout SECS", "A higher timeout_secs")
        raise ValueError(re.sub(r"--(coordinator|process)", r"\1", text)) from None
    for link in meeting.links.values():
        link.close()
    initialize(group, meeting, timeout_secs)
    if facts.get(GPU_MODELS, "none") != "none":
        disable_unshared_cache()
    return group.count


def initialize(group: Group, meeting: Meeting, timeout_secs: float, heartbeat_secs: float = 100.0) -> None:
    """Connects JAX's service by mutual TLS, and prepares the collectives. All ranks call it before the devices start."""
    assert group.coordinator is not None
    target, port = group.coordinator, group.coordinator.rpartition(":")[2]
    bind_address = f"[::]:{port}"
    # It is now known where the others arrive, whatever a name resolves to. A link-local address would lack its interface.
    host, *more = meeting.first_addresses
    if not more and not ipaddress.ip_address(host).is_link_local:
        bind_address = target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    _exempt_from_proxy(target.rpartition(":")[0])
    # JAX reads the key again and again. Since the file has no name, a process that is killed leaves none behind.
    with tempfile.TemporaryFile("w") as file:
        file.write(meeting.certificate)
        path = f"/dev/fd/{os.dup(file.fileno())}"
    try:
        jax.distributed.initialize(
            target,
            group.count,
            group.index,
            group.local_device_ids,
            cluster_detection_method="deactivate",  # `describe` has decided
            initialization_timeout=max(60, int(timeout_secs)),
            heartbeat_timeout_seconds=int(heartbeat_secs),
            coordinator_bind_address=bind_address,
            mtls_cert_file=path,
            mtls_key_file=path,
            mtls_ca_file=path,
            mtls_peer_uri_prefix=IDENTITY,
        )
    except jax.errors.JaxRuntimeError as error:
        raise Missing(
            f"JAX could not connect its {group.count} processes at {group.coordinator}: "
            f"{str(error).splitlines()[0][:300]}. Start them again."
        ) from error
    _bind_collectives(group, meeting.local_addresses)
    use_common_instructions()


def _exempt_from_proxy(host: str) -> None:
    """Keeps JAX's service from going through a web proxy that the environment names, where it would time out."""
    if any(name.lower() in ("http_proxy", "https_proxy", "grpc_proxy") for name in os.environ):
        spared = os.environ.get("no_grpc_proxy") or os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
        os.environ["no_grpc_proxy"] = f"{host},{spared}" if spared else host
        jax.config.update("jax_check_proxy_envs", False)  # which warns of exactly this


def _bind_collectives(group: Group, addresses: Collection[str]) -> None:
    """Binds gloo to the address that this host used for the rendezvous, and NCCL too if that is loopback or the user's.

    By default gloo resolves the host name: 127.0.1.1 on Debian, nothing in many containers. The rendezvous address works.
    A scheduler's host names may be on a cluster's slow network, so there NCCL chooses.
    """
    local = min(sorted(addresses), key=_is_loopback)
    # A process that met process 0 on loopback is on its host, where processes of other hosts must reach it too.
    rank_zero = broadcast_text("address", local)
    address = rank_zero if _is_loopback(local) else local
    set_gloo_address(address)
    if _is_loopback(address):
        os.environ.setdefault(INTERFACE, "lo")
    elif group.is_by_hand:
        bind_nccl(address, announce=group.index == 0)


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback
