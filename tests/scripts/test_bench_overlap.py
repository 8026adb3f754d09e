"""bench_overlap: what counts as message and as compute, how spans are joined, and its picture."""

import pytest

from scripts.bench import overlap as bench


def test_operations_are_classified():
    kinds = {
        "all_gather_invariant.7": "mask", "all-gather.1": "mask", "psum.7": "payload", "all-reduce.2": "payload",
        "copy.3": "compute", "ynn_fusion.75": "compute", "while.616": None, "conditional": None, "call.2": None,
    }  # fmt: skip
    assert {name: bench.kind(name) for name in kinds} == kinds


def test_overlap_of_spans_is_measured():
    mask, compute = (
        bench.joined([(3.0, 5.0), (0.0, 1.0), (1.0005, 2.0)]),
        bench.joined([(0.5, 4.0), (4.5, 9.0)]),
    )
    assert mask == [(0.0, 2.0), (3.0, 5.0)]
    assert bench.beside_secs(mask, compute) == pytest.approx(1.5 + 1.0 + 0.5)
    assert bench.beside_secs(mask, []) == 0
