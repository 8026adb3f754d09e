"""What the benches share: the training loop, the journal of runs, result files, processes and hosts."""
