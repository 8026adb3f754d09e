"""Runs scripts/gpu/check.py on shapes that the stub can compute. Its own subprocess imports this module too."""

import sys

from scripts.gpu import _bandwidth, check

_bandwidth.LARGE, _bandwidth.PROGRAM_BYTES, check.SILENT_SECS = 0, 1.0, 900.0
for op in check.OPS.values():
    for name in set(op.calls) - {"odd_tail", "narrow", "tiny"}:
        del op.calls[name]

if __name__ == "__main__":
    sys.exit(check.main(check.parse(None))[0])
