"""A planted fault in a kernel never reaches a training step, in any process."""

import pytest

from gasloc_jax.swarm._access import free_address
from tests.helpers import long

pytestmark = long
PLANTED, WARNING = ("-m", "tests.gpu_stub.planted_process"), "Plain JAX replaces"


@pytest.mark.parametrize(
    ("fault", "why"), [("wrong", "differs from plain JAX"), ("uncompilable", "CompilationError")]
)
def test_the_default_falls_back_and_a_named_kernel_raises(machine, fault, why):
    output = machine.run(*PLANTED, fault)
    assert output.count(WARNING) == 1 and why in output
    ((code, output),) = machine.run_all([*PLANTED, fault, "--implementation", "triton"])
    assert code == 1 and "RuntimeError: the 'triton' kernel of compress" in output and why in output
    assert not machine.log().kernels_in_training()


def test_a_verdict_serves_the_next_start_on_the_same_card(machine):
    for machine.capability, launches in ((90, 2), (90, 3), (80, 5)):
        machine.run(*PLANTED, "none", JAX_PLATFORMS="cuda")
        assert machine.log().kernels() == {"eliminate_rows": launches}


def test_after_an_illegal_access_the_next_start_works(machine):
    ((code, output),) = machine.run_all([*PLANTED, "illegal"])
    assert code and "Start again" in output
    ((code, output),) = machine.run_all([*PLANTED, "illegal"])
    assert code == 0 and WARNING in output, output


def test_a_toolkit_of_cuda_12_on_the_path_is_passed_over(machine, monkeypatch):
    (old := machine.folder / "ptxas").write_text(
        '#!/bin/sh\n[ "$1" = --version ] && echo "release 12.8, V12.8.93"\n'
    )
    old.chmod(0o755)
    monkeypatch.setenv("PATH", str(machine.folder), prepend=":")
    machine.run(*PLANTED, "none")
    assert machine.log().kernels_in_training() == {"eliminate_rows"}


def two_hosts(machine, fault, *flags):
    """Runs two processes, of which the second has the fault."""
    machine.is_cached = False  # a rank that loads a program would leave waiting one that compiles it
    flags += "--coordinator", str(free_address())
    return machine.run_all(*([*PLANTED, x, "--rank", rank, *flags] for rank, x in enumerate(("none", fault))))


@pytest.mark.parametrize("fault", ["none", "wrong", "uninstalled"])
def test_all_hosts_make_the_same_choice(machine, fault):
    (first_code, first), (second_code, second) = two_hosts(machine, fault)
    assert first_code == second_code == 0, first + second
    assert machine.log().kernels()["eliminate_rows"] == (4 if fault == "none" else 1)
    assert (WARNING in first and "in process 1" in first) == (fault != "none")


def test_a_host_that_fails_after_the_decision_stops(machine):
    _, (code, output) = two_hosts(machine, "wrong", "--late")
    assert (
        code == 1 and "Other processes use the 'triton' kernel" in output and "implementation='xla'" in output
    )
