"""Measurements: what docs/benchmarks/ shows, and runs that are disturbed on purpose."""
