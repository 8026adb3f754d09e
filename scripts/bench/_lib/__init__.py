"""What the benches share: the harness of the trainer, the journal of runs, result files, processes and hosts."""
