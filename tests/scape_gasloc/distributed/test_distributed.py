"""How a group of processes starts: who describes it, what is a conflict, who is told of one that is missing or differs."""

import os
import platform
import re
import socket
import subprocess
import sys
import threading
import time

import pytest

from _scape_common.hosts import cpu_isa
from _scape_common.hosts.group import Flags, Group, describe
from _scape_common.hosts.join import START_TIMEOUT_SECS
from _scape_common.hosts.launchers import expand_node_list
from _scape_common.hosts.rendezvous import rendezvous
from scape_gasloc.distributed import take_flags
from scape_gasloc.distributed._join import collect_facts
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import ROOT, free_port, options, pair, tiny, together

JAX = {"JAX_COORDINATOR_ADDRESS": "a:1", "JAX_NUM_PROCESSES": "4", "JAX_PROCESS_ID": "3"}
SLURM = {
    "SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_STEP_NODELIST": "n[09-10],m1", "SLURM_NTASKS": "3",
    "SLURM_PROCID": "1", "SLURM_LOCALID": "0", "SLURM_STEP_NUM_TASKS": "3",
}  # fmt: skip
MPI = {
    "OMPI_COMM_WORLD_SIZE": "4", "OMPI_COMM_WORLD_RANK": "2", "OMPI_COMM_WORLD_LOCAL_RANK": "0",
    "OMPI_COMM_WORLD_LOCAL_SIZE": "2", "OMPI_MCA_orte_hnp_uri": "1531576320.0;tcp://10.96.0.1,10.148.0.1:34911",
}  # fmt: skip
PORT = {"JAX_COORDINATOR_PORT": "99"}
HYDRA = {"PMI_SIZE": "4", "PMI_RANK": "3", "MPI_LOCALRANKID": "1"}
BOUND = {"SLURM_STEP_NODELIST": "k1", "CUDA_VISIBLE_DEVICES": "0,1", "SLURM_GPUS_ON_NODE": "6"}
ALL_FLAGS = Flags("f:5", 2, 1)


def without(environment, part):
    return {name: value for name, value in environment.items() if part not in name}


@pytest.mark.parametrize(
    ("environment", "flags", "expected"),
    [
        ({}, Flags(), (None, 1, 0, None)),
        (JAX, Flags(), ("a:1", 4, 3, None)),
        ({}, ALL_FLAGS, ("f:5", 2, 1, None)),
        (JAX | SLURM, ALL_FLAGS, ("f:5", 2, 1, None)),  # together they win, even over what is no group
        ({"JAX_PROCESS_ID": "x"} | MPI, ALL_FLAGS, ("f:5", 2, 1, None)),
        (JAX, Flags(process=3), ("a:1", 4, 3, None)),
        ({"JAX_NUM_PROCESSES": "2"}, Flags(coordinator="[::1]:7", process=0), ("[::1]:7", 2, 0, None)),
        (SLURM, Flags(), ("n09:61447", 3, 1, None)),
        (SLURM, Flags(coordinator="n09:5"), ("n09:5", 3, 1, None)),
        (SLURM | {"JAX_COORDINATOR_ADDRESS": "n09:6"}, Flags(), ("n09:6", 3, 1, None)),
        (SLURM | PORT, Flags(), ("n09:99", 3, 1, None)),
        (SLURM | {"SLURM_STEP_ID": "2", "SLURM_STEP_NODELIST": "k1"}, Flags(), ("127.0.0.1:61649", 3, 1, (0,))),
        (SLURM | {"SLURM_LOCALID": "1", "SLURM_STEP_NODELIST": "k1"}, Flags(), ("127.0.0.1:61447", 3, 1, (1,))),
        (SLURM | {"SLURM_STEP_NODELIST": "k1", "CUDA_VISIBLE_DEVICES": "0"}, Flags(), ("127.0.0.1:61447", 3, 1, None)),
        (SLURM | {"SLURM_STEP_NODELIST": "k1", "CUDA_VISIBLE_DEVICES": "0,1"}, Flags(), ("127.0.0.1:61447", 3, 1, (0,))),
        (SLURM | {"SLURM_STEP_NODELIST": "k1", "JAX_LOCAL_DEVICE_IDS": "2"}, Flags(), ("127.0.0.1:61447", 3, 1, None)),
        # an interactive step of a larger job
        (SLURM | {"SLURM_STEP_NUM_TASKS": "1", "SLURM_PROCID": "0"}, Flags(), (None, 1, 0, None)),
        (without(SLURM, "STEP"), Flags(), (None, 1, 0, None)),  # a batch script
        (without(SLURM, "SLURM_NTASKS"), Flags(), ("n09:61447", 3, 1, None)),
        (SLURM | {"SLURM_NTASKS": "1"}, Flags(), ("n09:61447", 3, 1, None)),  # of the job; the step has more
        (
            without(SLURM, "NUM_TASKS") | {"SLURM_NTASKS": "1", "SLURM_STEP_TASKS_PER_NODE": "2(x2),1"},
            Flags(),
            ("n09:61447", 5, 1, (0,)),
        ),
        (without(SLURM, "NODELIST") | JAX, Flags(), ("a:1", 4, 3, None)),
        (SLURM | BOUND, Flags(), ("127.0.0.1:61447", 3, 1, None)),
        (SLURM | BOUND | {"SLURM_GPUS_ON_NODE": "2"}, Flags(), ("127.0.0.1:61447", 3, 1, (0,))),
        (SLURM | BOUND | {"SLURM_GPUS_ON_NODE": "2", "SLURM_GPUS_PER_TASK": "2"}, Flags(), ("127.0.0.1:61447", 3, 1, None)),
        (SLURM | BOUND | {"SLURM_GPUS_ON_NODE": "2", "SLURM_LOCALID": "2"}, Flags(), ("127.0.0.1:61447", 3, 1, None)),
        (without(SLURM, "STEP") | JAX, Flags(), ("a:1", 4, 3, None)),  # a launcher in one
        (MPI, Flags(), ("10.96.0.1", 4, 2, (0,))),
        (MPI | SLURM, Flags(), ("10.96.0.1", 4, 2, (0,))),  # srun started mpirun's daemons
        (MPI | {"OMPI_COMM_WORLD_LOCAL_SIZE": "4"}, Flags(), ("127.0.0.1", 4, 2, (0,))),
        (MPI | {"OMPI_COMM_WORLD_LOCAL_SIZE": "1"}, Flags(), ("10.96.0.1", 4, 2, None)),
        (MPI | {"OMPI_MCA_orte_hnp_uri": "", "PMIX_NAMESPACE": "prterun-node-1-77@1"}, Flags(), ("node-1", 4, 2, (0,))),
        (MPI | {"OMPI_MCA_orte_hnp_uri": "9.0;tcp6://[fe80::b9b,2620::2]:9", **PORT}, Flags(), ("[2620::2]:99", 4, 2, (0,))),
        (HYDRA | {"JAX_COORDINATOR_ADDRESS": "a:1"}, Flags(), ("a:1", 4, 3, (1,))),
        (HYDRA | SLURM | {"JAX_COORDINATOR_ADDRESS": "a:1"}, Flags(), ("a:1", 4, 3, (1,))),  # srun started its daemons
        (MPI | {"OMPI_COMM_WORLD_SIZE": "1", "OMPI_COMM_WORLD_RANK": "0"}, Flags(), (None, 1, 0, None)),
        ({"JOB_COMPLETION_INDEX": "5", "JAX_NUM_PROCESSES": "1"}, Flags(), (None, 1, 0, None)),  # pods of their own
        (SLURM, Flags(processes=1), (None, 1, 0, None)),
        ({n: JAX[n] for n in list(JAX)[:2]} | {"JOB_COMPLETION_INDEX": "1"}, Flags(), ("a:1", 4, 1, None)),
        (JAX | {"JOB_COMPLETION_INDEX": "1"}, Flags(), ("a:1", 4, 3, None)),  # a local launcher in a pod
    ],
)  # fmt: skip
def test_process_group_is_read_from_each_launcher(environment, flags, expected):
    group = describe(environment, flags)
    found = group.coordinator, group.count, group.index, group.local_device_ids
    if found[0] and ":" not in expected[0]:  # a port derived from mpirun's job
        host, _, port = found[0].rpartition(":")
        assert 61440 <= int(port) < 65536
        found = (host, *found[1:])
    assert found == expected


@pytest.mark.parametrize(
    ("environment", "flags", "message"),
    [
        (JAX, Flags(process=2), "^--process and JAX_PROCESS_ID must say the same, got 2 and 3. Unset one"),
        (JAX | SLURM, Flags(), "^JAX_NUM_PROCESSES and SLURM_STEP_NUM_TASKS must say the same, got 4 and 3"),
        (JAX | MPI, Flags(), "^JAX_PROCESS_ID and OMPI_COMM_WORLD_RANK must say the same, got 3 and 2"),
        ({}, Flags(processes=2), "got no --coordinator and no --process. Set them, or unset --processes for"),
        ({"JAX_NUM_PROCESSES": "2"}, Flags(process=0), "got no --coordinator. Set it, or unset --process and JAX_NUM"),
        ({"JAX_NUM_PROCESSES": "2"}, Flags(), "got no JAX_COORDINATOR_ADDRESS and no JAX_PROCESS_ID. Set them, or unset"),
        ({"JAX_COORDINATOR_ADDRESS": "a:1"}, Flags(), "got no JAX_NUM_PROCESSES and no JAX_PROCESS_ID"),
        ({}, Flags("a:1", 2, 2), r"^--process must be in 0\.\.--processes - 1 = 1, got 2"),
        ({}, Flags("a", 2, 1), "^--coordinator must be the host and a free port of process 0, got 'a'. Write host:port"),
        ({}, Flags("http://127.0.0.1:12377", 2, 1), "got 'http://127.0.0.1:12377'. Write host:port alone"),
        ({}, Flags("::1", 2, 1), r"got '::1'. Write .* an IPv6 address in brackets: \[::1\]:12345"),
        (without(SLURM, "NUM_TASKS") | {"SLURM_NTASKS": "1"}, Flags(), "^SLURM_PROCID must be in .* = 0, got 1"),
        (SLURM | {"SLURM_PROCID": "?"}, Flags(), r"^SLURM_PROCID must be a whole number, got '\?'"),
        (without(MPI, "MCA"), Flags(), "^Open MPI gives no address .* mpirun -x JAX_COORD"),
        ({"JOB_COMPLETION_INDEX": "0"}, Flags(), "^a pod of an indexed Job .* got neither. Set both"),
        (HYDRA, Flags(), "^MPICH or Intel MPI gives no address .*: JAX_COORDINATOR_ADDRESS=HOST:PORT, or JAX_NUM"),
        ({"WORLD_SIZE": "2", "RANK": "0", "LOCAL_RANK": "0"}, Flags(), "^torchrun gives no address"),
        (without(SLURM, "NODELIST"), Flags(), "task of a Slurm step of 3 tasks, .* SLURM_STEP_NODELIST is not"),
        (without(SLURM, "TASKS"), Flags(), "task of a Slurm step, which must say .* are not set. Give"),
        ({n: JAX[n] for n in list(JAX)[:2]} | {"JOB_COMPLETION_INDEX": "4"}, Flags(), "^JOB_COMPLETION_INDEX must be in 0"),
    ],
)  # fmt: skip
def test_conflicts_name_who_says_what(environment, flags, message):
    with pytest.raises(ValueError, match=message):
        describe(environment, flags)


def test_slurm_node_lists_are_expanded():
    assert expand_node_list("n1") == ("n1",)
    assert expand_node_list("a,r[1-2]n[08,10-11],z[3]-ib") == (
        "a", *(f"r{r}n{n}" for r in (1, 2) for n in ("08", "10", "11")), "z3-ib",
    )  # fmt: skip
    assert describe(SLURM).hosts == ("n09", "n10", "m1")
    assert describe(SLURM | {"SLURM_STEP_NODELIST": "n[1-2]"}).hosts == ()  # who is where is not said


@pytest.mark.parametrize("nodes", ["", "n[01-]", "n[]", "n[3-1]", "n[1[2]]"])
def test_what_is_no_node_list_is_named(nodes):
    message = f"^SLURM_STEP_NODELIST must list the step's nodes .*, got {re.escape(repr(nodes))}. Leave it"
    with pytest.raises(ValueError, match=message):
        describe(SLURM | {"SLURM_STEP_NODELIST": nodes})


def test_two_jobs_and_two_steps_on_a_node_take_two_ports():
    steps = [SLURM | {"SLURM_JOB_ID": job, "SLURM_STEP_ID": step} for job in "789" for step in "012"]
    assert len({describe(step).coordinator for step in steps}) == 9


def test_flags_are_taken_from_a_command_line():
    words = (
        "--config demo --process 1 --processes=2 --coordinator h:1 --start-timeout 7 --processed 3".split()
    )
    assert take_flags(words) == (Flags("h:1", 2, 1), 7.0, ["--config", "demo", "--processed", "3"])
    assert take_flags([]) == (Flags(), START_TIMEOUT_SECS, [])
    with pytest.raises(ValueError, match="positive seconds, got 0"):
        take_flags(["--start-timeout", "0"])


def met(*members, secs=30.0, apart_secs=0.0, port=None, within_secs=60):
    """What each of the members (index, facts, changes of its group) is told, all in threads of this process."""
    port = port or free_port()
    found = [None] * len(members)

    def run(number, index, facts, changes):
        group = Group(**{"count": len(members), "index": index, "coordinator": f"127.0.0.1:{port}"} | changes)
        try:
            links = rendezvous(group, facts, secs).links
            assert sorted(links) == [
                other for other in range(group.count) if index == 0 < other or other == 0 < index
            ]
            for link in links.values():
                link.close()
        except ValueError as error:
            found[number] = str(error)

    threads = [
        threading.Thread(target=run, args=(number, *member), daemon=True)
        for number, member in enumerate(members)
    ]
    for thread in threads:
        thread.start()
        time.sleep(apart_secs)
    for thread in threads:
        thread.join(within_secs)
    assert not any(thread.is_alive() for thread in threads)
    return found


SAME = {"optimizer.density": "0.1", "jax": "0.10.2"}


def test_identical_processes_pass_the_rendezvous():
    assert met((2, SAME, {}), (0, SAME, {}), (1, SAME, {})) == [None] * 3


def test_all_are_told_the_same_differences():
    other = {"optimizer.density": "0.01", "jax": "0.12", **{f"code of {n}": "x" for n in range(9)}}
    one, *rest = met((0, SAME, {}), (1, other, {}), (2, SAME, {}), (3, other, {}))
    assert rest == [one] * 3
    assert "\n  optimizer.density: 0.1 in processes 0, 2, 0.01 in processes 1, 3\n" in one
    assert "\n  jax: 0.10.2 in processes 0, 2, 0.12 in processes 1, 3\n" in one
    assert "\n  code of 0: not set in processes 0, 2, x in processes 1, 3\n" in one
    assert one.count("\n  code of") == 6 and "\n  and 3 more\n" in one
    assert f"Processes: 0 on {socket.gethostname()}, 1 on" in one


def test_values_that_cannot_be_seen_are_quoted():
    one, two = met((0, {"name": "", "jax": "1"}, {}), (1, {"name": "a b", "jax": " 1"}, {}))
    assert (
        one == two
        and "\n  name: '' in process 0, a b in process 1\n  jax: 1 in process 0, ' 1' in process 1\n" in one
    )


def test_missing_processes_are_named():
    hosts = {"count": 4, "hosts": ("a", "b", "c", "d")}
    one, two = met((0, SAME, hosts), (2, SAME, hosts), secs=1.0)
    assert one == two and one.startswith("processes 1 (b), 3 (d) of 4 did not come to 127.0.0.1:")
    assert "within 1 s. There: 0 on" in one and "2 on" in one
    (three,) = met((1, SAME, {"count": 2, "hosts": ("a", "b")}), secs=0.5)
    assert three.startswith("process 0 of 2 (a) did not come within 0.5 s: 127.0.0.1:") and "refused" in three


def test_a_late_process_0_still_waits_its_own_time():
    """The others' time may be over before its own: they stay, and are told who is missing rather than that it is."""
    one, two = met((1, SAME, {"count": 3}), (0, SAME, {"count": 3}), secs=1.5, apart_secs=0.7)
    assert one == two and one.startswith("process 2 of 3 did not come")


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (({}, {}), "^each process must have an index of its own, got 1 twice: .* 0 to 2[.]"),
        (({"count": 4}, {}), "^all processes must give the same number .* got 3 in process 0 and 4 in process 1 "),
    ],
)  # fmt: skip
@long
def test_invalid_process_ids_are_reported_to_all(changes, message):
    """Also to a process that comes after process 0 has found them."""
    one, two = ({"count": 3} | own for own in changes)
    members = (0, SAME, {"count": 3}), (1, SAME, one), (1, SAME, two), (2, SAME, {"count": 3})
    found = met(*members, secs=3.0, apart_secs=0.3)
    assert found == [found[0]] * 4 and re.search(message, found[0]), found
    # Who never comes is not waited for.
    found = met((0, SAME, {}), (1, SAME, {"count": 9}), secs=1.0)
    assert found[0] == found[1] and "got 2 in process 0 and 9 in process 1 (" in found[0]


def test_a_process_of_another_job_on_the_same_port_is_told_and_does_not_disturb():
    ours, other = ({"count": 2, "name": f"Slurm step {job}.0"} for job in (8, 9))
    first, stray, second = met((0, SAME, ours), (1, SAME, other), (1, SAME, ours), apart_secs=0.5)
    assert first is None and second is None
    assert stray.startswith("Slurm step 8.0 is already using") and "which Slurm step 9.0 needs" in stray


def test_a_silent_program_at_the_port_is_not_waited_for():
    """Only process 0, which says at once that it is there, may take longer than the others' own time."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        (found,) = met((1, SAME, {"count": 2}), secs=0.5, port=silent.getsockname()[1], within_secs=15)
    assert "did not come within 0.5 s" in found and "another program may be there" in found


def test_a_taken_port_is_named():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(ValueError, match=f"cannot listen at 127.0.0.1:{port} on .*in use"):
            rendezvous(Group(2, 0, f"127.0.0.1:{port}"), SAME, 5.0)


@long
def test_two_processes_agree_or_are_told_of_their_devices(tmp_path):
    """With a proxy for the web in the environment, through which JAX's own service would try to go."""
    module, proxy = (
        "tests.scape_gasloc.distributed.join_process",
        {"http_proxy": "127.0.0.1:9", "HTTPS_PROXY": "127.0.0.1:9"},
    )
    commands = pair(module, ["a", 1], ["a", 1])
    found = together(*commands, variables=(proxy, proxy), secs=60)
    assert [code for code, _, _ in found] == [0, 0], found
    assert ["process 0 of 2 = 2" in found[0][1], "process 1 of 2 = 2" in found[1][1]] == [True] * 2
    found = together(*pair(module, [], []), variables=({}, {"JAX_NUM_CPU_DEVICES": "2"}), secs=60)
    assert [code for code, _, _ in found] == [2, 2], found
    for _, _, errors in found:
        assert (
            "got 1 x cpu in process 0 and 2 x cpu in process 1. Give each" in errors
            and "Traceback" not in errors
        )


@long
def test_pretrain_names_a_setting_that_differs(tmp_path):
    """Both processes end by themselves with the same words, before JAX starts."""
    words = options(tiny(tmp_path))
    found = together(
        *pair("scripts.pretrain", words, [*words, "--optimizer.density", 0.2]), cwd=tmp_path, secs=60
    )
    assert [code for code, _, _ in found] == [2, 2], found
    errors = [text for _, _, text in found]
    assert errors[0] == errors[1]
    assert (
        "the processes differ:\n  optimizer.density: 0.1 in process 0, 0.2 in process 1\nProcesses: 0 on "
        in errors[0]
    )
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize("there", [0, 1])
@long
def test_a_process_that_never_comes_is_named(there):
    command = pair("scripts.pretrain", [], [])[there]
    ((code, _, errors),) = together([*command, "--start-timeout", 1], variables=({},), secs=60)
    assert code == 75 and f"error: process {1 - there} of 2 did not come" in errors and "within 1 s" in errors


@long
def test_a_loss_is_reported_although_jax_aborts():
    """JAX does so from a thread of its own, as soon as process 0 is gone; Python comes to run only later."""
    found = together(*pair("tests.scape_gasloc.distributed.busy_process", [], []), secs=100)
    assert [code for code, _, _ in found] == [-9, 75], found
    assert "error: process 0 (" in found[1][2] and "was lost" in found[1][2]


@long
def test_an_abort_after_the_end_is_a_loss():
    """JAX aborts a process that is done, too, where process 0 is killed before its own end."""
    code = (
        "import os, types; from scape_gasloc.distributed._join import wait_before_aborts\n"
        "wait_before_aborts(types.SimpleNamespace(is_closed=True, index=1)); os.abort()"
    )
    ended = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert ended.returncode == 75 and "process 0 was lost" in ended.stderr


def test_the_code_of_the_trainer_is_compared_and_not_that_of_a_users_folders():
    compared = {name.removeprefix("code of ") for name in collect_facts({}) if name.startswith("code of ")}
    packages = {"scape_gasloc", "scape_jax", "gasloc_jax", "pallas_kernels", "_scape_common"}
    assert compared - {"the command"} == packages


def test_the_code_of_the_models_is_compared(monkeypatch):
    monkeypatch.setattr(
        "_scape_common.hosts.consistency.hash_files", lambda folder, files: {x.name for x in files}
    )
    assert "_decoder.py" in collect_facts({})["code of scape_gasloc"]


def test_hosts_use_the_instructions_that_all_have(monkeypatch, tmp_path):
    monkeypatch.setattr(cpu_isa, "_CPU_INFO", tmp_path / "cpuinfo")
    assert cpu_isa.fingerprint() == platform.node()  # no other host counts as alike
    (tmp_path / "cpuinfo").write_text("flags : sse4_2 avx fma avx512f avx512cd avx512vl avx512bw avx512dq\n")
    monkeypatch.setattr(cpu_isa, "of_all", lambda topic, level: ["AVX2", level])
    monkeypatch.setenv("XLA_FLAGS", "")
    cpu_isa.use_common_instructions()
    assert os.environ["XLA_FLAGS"] == "--xla_cpu_max_isa=AVX" and "fma" in cpu_isa.fingerprint()
