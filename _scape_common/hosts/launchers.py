"""Reads the rank, process count and coordinator from the variables of Slurm, Open MPI and other launchers.

JAX's own detection (`jax.distributed.initialize`) knows fewer launchers. It also takes the number of tasks of a Slurm job
for that of the step, and gives each task the GPU of its local index where the scheduler has already bound one.
"""

import dataclasses
import itertools
import re
import zlib
from collections.abc import Mapping, Sequence

from _scape_common._compat import tpu_pod

PORT = "JAX_COORDINATOR_PORT"
_MPI = tuple(f"OMPI_COMM_WORLD_{name}" for name in ("SIZE", "RANK", "LOCAL_RANK", "LOCAL_SIZE"))
# Number of tasks, index, and index on the node, by launchers that do not name the host of process 0.
_WITHOUT_ADDRESS = {
    "MPICH or Intel MPI": ("PMI_SIZE", "PMI_RANK", "MPI_LOCALRANKID"),
    "MVAPICH": ("MV2_COMM_WORLD_SIZE", "MV2_COMM_WORLD_RANK", "MV2_COMM_WORLD_LOCAL_RANK"),
    "jsrun": ("JSM_NAMESPACE_SIZE", "JSM_NAMESPACE_RANK", "JSM_NAMESPACE_LOCAL_RANK"),
    "torchrun": ("WORLD_SIZE", "RANK", "LOCAL_RANK"),
}
_NODES = re.compile(
    r"PART(,PART)*".replace("PART", r"([^][,\s]|\[RANGE(,RANGE)*\])+").replace("RANGE", r"[0-9]+(-[0-9]+)?")
)
# Above the ports that Linux assigns by itself (32768..60999), so that a derived port is rarely taken.
_FIRST_PORT, _PORTS = 61440, 4096


@dataclasses.dataclass(frozen=True)
class Group:
    """Describes a process and its group. A `count` of 1 without a coordinator means that it trains alone."""

    count: int = 1
    index: int = 0
    coordinator: str | None = None
    """Host and port of process 0."""
    source: str = "a single process"
    name: str = ""
    """Job and step of the scheduler, which tell apart two groups that use one address by mistake."""
    local_device_ids: tuple[int, ...] | None = None
    """Devices of the node that this process uses. None uses all that it sees."""
    hosts: tuple[str, ...] = ()
    """Node of each process, if there is one process a node and the scheduler lists the nodes."""
    is_by_hand: bool = False
    """Whether the user has chosen the network by the coordinator's address."""


@dataclasses.dataclass(frozen=True)
class Launcher:
    """Holds what a scheduler reports. `count` and `index` are paired with the names of their variables."""

    count: tuple[str, int]
    index: tuple[str, int]
    address: str | None
    group: Group  # the rest


def detect_launcher(environment: Mapping[str, str]) -> Launcher | None:
    """Returns the launcher that started this process as one of several, or None. Raises ValueError if it is incomplete."""
    if open_mpi := _detect_open_mpi(environment):
        return open_mpi
    # mpirun inside a Slurm job starts its daemons by srun, whose variables then describe these daemons. Unlike srun, the
    # mpirun of MPICH and Intel MPI also sets the index on the node.
    hydra = _detect_generic(environment) if "MPI_LOCALRANKID" in environment else None
    return hydra or _detect_slurm(environment) or _detect_generic(environment)


def detect_tpu_pod() -> Launcher | None:
    """Returns the group of a TPU pod's hosts as JAX detects it, or None elsewhere and on a single host."""
    try:
        pod = tpu_pod()
    except (OSError, RuntimeError, ValueError) as error:
        raise ValueError(
            f"JAX cannot tell whether this TPU host is part of a pod: {error}. Give --coordinator HOST:PORT, "
            "--processes and --process, or --processes 1 to train on this host alone."
        ) from error
    if pod is None:
        return None
    address, count, index = pod
    return Launcher(
        ("the pod's hosts", count), ("the pod's index", index), address, Group(source="the TPU pod")
    )


def _detect_slurm(environment: Mapping[str, str]) -> Launcher | None:
    """Returns the multi-task Slurm step that this process belongs to, or None.

    srun describes the step to each task; a batch script sees none. Which variable holds the number of tasks depends on the
    cluster and on how they were asked for.
    """
    if not any(name.startswith("SLURM_STEP") for name in environment) or "SLURM_PROCID" not in environment:
        return None
    # The last two may be those of the job, whose steps can have more tasks.
    count_variables = ("SLURM_STEP_NUM_TASKS", "SLURM_STEP_TASKS_PER_NODE", "SLURM_NTASKS", "SLURM_NPROCS")
    name = next((name for name in count_variables if environment.get(name)), None)
    if name is None:
        raise ValueError(_missing_variables_message("a Slurm step", count_variables))
    is_by_node = name == "SLURM_STEP_TASKS_PER_NODE"
    tasks = _parse_task_count(environment[name]) if is_by_node else _int_from_env(name, environment)
    index = _int_from_env("SLURM_PROCID", environment)
    if tasks < 2 and index == 0:
        return None
    missing = [n for n in ("SLURM_STEP_NODELIST", "SLURM_JOB_ID", "SLURM_LOCALID") if n not in environment]
    if missing:
        raise ValueError(_missing_variables_message(f"a Slurm step of {tasks} tasks", missing))
    job, step = _int_from_env("SLURM_JOB_ID", environment), environment.get("SLURM_STEP_ID", "0")
    hosts = expand_node_list(environment["SLURM_STEP_NODELIST"])
    # Jobs that share a node get ports of their own, and so do the steps of a job.
    step_number = int(step) if step.isdecimal() else 0
    port = _FIRST_PORT + (job + 101 * step_number) % _PORTS
    device = _local_device_ids(environment, "SLURM_LOCALID", shared=tasks > len(hosts))
    nodes = hosts if len(hosts) == tasks else ()  # Only then does a rank tell its host.
    group = Group(source="Slurm", name=f"Slurm step {job}.{step}", local_device_ids=device, hosts=nodes)
    first_host = hosts[0] if len(hosts) > 1 else "127.0.0.1"
    address = f"{first_host}:{environment.get(PORT) or port}"
    return Launcher((name, tasks), ("SLURM_PROCID", index), address, group)


def _parse_task_count(text: str) -> int:
    """Sums a Slurm task list such as 2(x3),1, which means two tasks on each of three nodes and one on another."""
    name, total = "SLURM_STEP_TASKS_PER_NODE", 0
    for part in text.split(","):
        tasks, _, nodes = part.partition("(x")
        total += (parse_int(name, tasks) or 0) * (parse_int(name, nodes.rstrip(")") or "1") or 0)
    return total


def _missing_variables_message(step: str, missing: Sequence[str]) -> str:
    return (
        f"this process is a task of {step}, which must say which tasks train together, but {' and '.join(missing)} "
        f"{'is' if len(missing) == 1 else 'are'} not set. Give --coordinator HOST:PORT, --processes and --process, or "
        "--processes 1 to let each task train alone."
    )


def expand_node_list(nodes: str) -> tuple[str, ...]:
    """Expands a Slurm node list into host names.

    >>> expand_node_list("a,n[01-03,7]-ib")
    ('a', 'n01-ib', 'n02-ib', 'n03-ib', 'n7-ib')
    """
    hosts = []
    between_commas = re.findall(r"(?:[^,\[]|\[[^\]]*\])+", nodes)  # except those inside brackets
    for part in between_commas if _NODES.fullmatch(nodes) else ():
        # Each segment is plain text, or what stands in a pair of brackets.
        segments = re.findall(r"([^\[]+)|\[([^\]]*)\]", part)
        pieces = [[text] if text else _expand_host_ranges(ranges) for text, ranges in segments]
        hosts.append(["".join(words) for words in itertools.product(*pieces)])
    if not hosts or not all(hosts):  # not a list, or a range that goes down
        raise ValueError(
            f"SLURM_STEP_NODELIST must list the step's nodes as in n[01-03,7],m1, got {nodes!r}. Leave it as srun sets it, "
            "or give --coordinator, --processes and --process, which override it."
        )
    return tuple(itertools.chain.from_iterable(hosts))


def _expand_host_ranges(ranges: str) -> list[str]:
    numbers = []
    for part in ranges.split(","):
        first, _, last = part.partition("-")
        numbers += [str(n).zfill(len(first)) for n in range(int(first), int(last or first) + 1)]
    return numbers


def _detect_open_mpi(environment: Mapping[str, str]) -> Launcher | None:
    """Returns the group of a process that Open MPI's mpirun started, or None."""
    if not all(name in environment for name in _MPI):
        return None
    size_name, rank_name, local_rank_name, _ = _MPI
    size, rank, _, local_size = (_int_from_env(name, environment) for name in _MPI)
    if size < 2:
        return None
    # Version 4 sets "1531576320.0;tcp://10.96.0.1,10.148.0.1:34911" or "...;tcp6://[fe80::1,2620::2]:34911", version 5
    # "prterun-HOST-PID@1". All name mpirun's node, which runs process 0 unless it is a login node.
    job = environment.get("OMPI_MCA_orte_hnp_uri") or environment.get("PMIX_NAMESPACE", "")
    job_id = job.partition(";")[0]
    port = environment.get(PORT) or _FIRST_PORT + zlib.crc32(job_id.encode()) % _PORTS
    host = "127.0.0.1" if local_size == size else _mpirun_host(job)
    device = _local_device_ids(environment, local_rank_name, shared=local_size > 1)
    group = Group(source="Open MPI", name=f"Open MPI job {job_id}", local_device_ids=device)
    address = f"{host}:{port}" if job and host else None
    return Launcher((size_name, size), (rank_name, rank), address, group)


def _mpirun_host(job: str) -> str | None:
    """Extracts mpirun's host from an Open MPI job identifier."""
    if match := re.search(r"tcp://([^,:;]+)", job) or re.fullmatch(r"prterun-(.+)-\d+@\d+", job):
        return match[1]
    if match := re.search(r"tcp6://\[([^]]+)\]", job):
        addresses = match[1].split(",")
        # A link-local address works only with the number of an interface.
        routable = [a for a in addresses if not a.lower().startswith("fe80:")]
        return f"[{(routable or addresses)[0]}]"
    return None


def _detect_generic(environment: Mapping[str, str]) -> Launcher | None:
    """Detects a launcher that sets the rank and process count but no coordinator address."""
    for name, (size_variable, rank_variable, local_rank_variable) in _WITHOUT_ADDRESS.items():
        is_set = size_variable in environment and rank_variable in environment
        if is_set and (size := _int_from_env(size_variable, environment)) > 1:
            device = None
            if local_rank_variable in environment:
                device = _local_device_ids(environment, local_rank_variable, shared=True)
            rank = _int_from_env(rank_variable, environment)
            group = Group(source=name, local_device_ids=device)
            return Launcher((size_variable, size), (rank_variable, rank), None, group)
    return None


def _local_device_ids(environment: Mapping[str, str], local: str, shared: bool) -> tuple[int, ...] | None:
    """Assigns a GPU by local rank when processes share a node, unless the scheduler has already bound one."""
    visible = [name for name in environment.get("CUDA_VISIBLE_DEVICES", "").split(",") if name]
    if not shared or len(visible) == 1 or environment.get("JAX_LOCAL_DEVICE_IDS"):
        return None
    index, on_node = _int_from_env(local, environment), environment.get("SLURM_GPUS_ON_NODE", "")
    # With --gpus-per-task Slurm binds several GPUs to each task, which numbers them from 0.
    sees_a_share = on_node.isdecimal() and int(on_node) > len(visible)
    is_bound = bool(environment.get("SLURM_GPUS_PER_TASK")) or sees_a_share
    if visible and (is_bound or index >= len(visible)):
        return None
    return (index,)


def _int_from_env(name: str, environment: Mapping[str, str]) -> int:
    try:
        return int(environment[name])
    except ValueError:
        raise ValueError(f"{name} must be a whole number, got {environment[name]!r}. Write digits.") from None


def parse_int(name: str, text: str | None) -> int | None:
    """Parses the value of an environment variable as an integer, or returns None if it is unset."""
    return None if text is None else _int_from_env(name, {name: text})
