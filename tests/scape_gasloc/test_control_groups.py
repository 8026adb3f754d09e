"""The memory that control groups leave to a process: both versions, groups in groups, files kept in memory."""

import pytest

from scape_gasloc._available_memory import room_in_groups

GB = 10**9


def written(folder, **files):
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (folder / name.replace("__", ".")).write_text(f"{text}\n")


@pytest.mark.parametrize(
    "path", ["/", "/kubepods/pod1/of-the-host"]
)  # as a container sees itself, or as its host does
def test_page_cache_counts_as_free(tmp_path, path):
    stat = f"anon {2 * GB}\ninactive_file {9 * GB}\nactive_file {4 * GB}"
    written(tmp_path, memory__max=16 * GB, memory__current=15 * GB, memory__stat=stat)
    (tmp_path / "own").write_text(f"0::{path}\n")
    assert room_in_groups(tmp_path, tmp_path / "own") == [14 * GB]


def test_parent_cgroup_limits_apply(tmp_path):
    """As under Slurm or systemd, where the process is in a group without a limit inside one that has one."""
    written(
        tmp_path / "slurm" / "job_7", memory__max=8 * GB, memory__current=GB, memory__stat="inactive_file 0"
    )
    written(tmp_path / "slurm" / "job_7" / "step_0", memory__max="max", memory__current=GB, memory__stat="")
    (tmp_path / "own").write_text("0::/slurm/job_7/step_0\n")
    assert room_in_groups(tmp_path, tmp_path / "own") == [7 * GB]


def test_cgroup_v1_limit_is_read(tmp_path):
    group = tmp_path / "memory" / "slurm" / "job_7"
    files = {"memory__limit_in_bytes": 8 * GB, "memory__usage_in_bytes": 7 * GB}
    written(group, **files, memory__stat=f"cache {9 * GB}\ntotal_inactive_file {5 * GB}\ntotal_active_file 0")
    (tmp_path / "own").write_text("5:cpuset:/other\n4:memory:/slurm/job_7\n0::/\n")
    assert room_in_groups(tmp_path, tmp_path / "own") == [6 * GB]


def test_no_limit_is_found_without_cgroups(tmp_path):
    assert room_in_groups(tmp_path, tmp_path / "none") == []
