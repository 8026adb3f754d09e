"""scripts/gpu/check.py, what it tells of given rows: exit codes, goals, wrong arguments, Ctrl-C. Nothing is run by JAX."""

import json

import pytest

from scripts.gpu import _settings as _gpu_settings
from scripts.gpu import check as gpu_check


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--ops", "pak"], "invalid choice: 'pak'"),
        (["--seconds", "0"], "--seconds: must be a finite number above 0, as 330; got 0"),
        (["--seconds", "nan"], "got nan"),
        (["--repeats", "0"], "--repeats: must be a whole number of at least 1"),
        (["--out", "."], "--out . cannot be written (Is a directory)"),
        (["--out", f"{__file__}/x.json"], "cannot be written ("),
    ],
)
def test_wrong_settings_are_refused(arguments, message, capsys):
    with pytest.raises(SystemExit) as ended:
        _gpu_settings.parse(arguments)
    assert ended.value.code == 2
    assert message in capsys.readouterr().err


EQUAL = ("check a", {"op": "index_rows", "spec": "s", "implementation": "pallas", "status": "equal"})
DEVICE = ("device", {"platform": "cpu", "device": "cpu"})


def telling(*told, then=lambda: None):
    """A run that tells these rows, each the whole of its task."""

    def run(tasks, took, *_):
        for task, row in told:
            took(task, row)
            took(task, None)
        then()

    return run


@pytest.mark.parametrize(
    ("told", "code"),
    [
        ([EQUAL], 0),
        ([EQUAL, ("check b", EQUAL[1] | {"status": "not here", "detail": "no Triton"})], 0),
        ([EQUAL, ("check b", EQUAL[1] | {"status": "error", "detail": "told"})], 1),
        ([EQUAL, ("bandwidth b", EQUAL[1] | {"status": "error", "detail": "told"})], 1),
        ([EQUAL, ("bandwidth b", {"status": "error", "detail": "told"})], 1),
        ([("check a", EQUAL[1] | {"status": "not run", "detail": "out of time"})], 1),
        ([], 1),
    ],
)
def test_exit_code_follows_the_results(told, code, tmp_path, capsys):
    settings = _gpu_settings.Settings(quick=True, ops=("index_rows",), out=tmp_path / "out.json")
    assert gpu_check.main(settings, telling(DEVICE, *told))[0] == code
    assert ("No kernel was checked." in capsys.readouterr().out) == (EQUAL not in told)


@pytest.mark.parametrize(
    ("rows", "code"),
    [
        ([], 1),
        ([("all", "not run")], 1),
        ([("triton", "not here")], 1),
        ([("pallas", "not here")], 0),
        ([("triton", "equal"), ("all", "not run")], 0),
    ],
)
def test_an_unchecked_operation_fails_unless_the_card_has_no_kernel_for_it(rows, code, tmp_path, capsys):
    base = {"op": "mask_rows", "spec": "s", "detail": ""}
    told = [("check b", base | {"implementation": kernel, "status": status}) for kernel, status in rows]
    settings = _gpu_settings.Settings(ops=("index_rows", "mask_rows"), out=tmp_path / "out.json")
    assert gpu_check.main(settings, telling(("device", {"platform": "gpu"}), EQUAL, *told))[0] == code
    assert ("with --ops mask_rows\n" in capsys.readouterr().out) == bool(code)


def test_one_shape_of_every_operation_comes_first_and_may_take_all_the_time():
    _, *tasks = gpu_check.tasks_of(_gpu_settings.Settings())
    first = dict(tasks[: len(gpu_check.OPS)])
    assert set(first) == {f"check {op}" for op in gpu_check.OPS} and tasks[0][0] == "check project_strips"
    assert {limits.until for limits in first.values()} == {max(limits.until for _, limits in tasks)}


def test_an_untimed_check_spends_all_its_time_on_the_shapes():
    _, *tasks = gpu_check.tasks_of(_gpu_settings.Settings(untimed=True))
    assert {name.split()[0] for name, _ in tasks} == {"check"} and len(tasks) == 2 * len(gpu_check.OPS)
    assert len({limits.until for _, limits in tasks}) == 1


def test_interrupt_exits_with_130(tmp_path, capsys):
    def interrupt():
        raise KeyboardInterrupt

    settings = _gpu_settings.Settings(quick=True, out=tmp_path / "out.json")
    assert gpu_check.main(settings, telling(then=interrupt))[0] == 130
    assert capsys.readouterr().out == "" and not settings.out.exists()
    code, result = gpu_check.main(settings, telling(DEVICE, EQUAL, then=interrupt))
    told = capsys.readouterr()
    assert (
        code == 130 and "index_rows, pallas  1 equal" in told.out and told.err == "Interrupted after 0 s.\n"
    )
    assert json.loads(settings.out.read_text()) == json.loads(json.dumps(result)) and result["interrupted"]
