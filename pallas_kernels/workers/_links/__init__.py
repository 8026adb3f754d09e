"""What crosses the links between workers: collectives for CPUs, and the count of a compiled program's bytes."""
