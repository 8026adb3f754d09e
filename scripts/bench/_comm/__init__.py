"""The parts of comm.py: a worker, and the programs that it times."""
