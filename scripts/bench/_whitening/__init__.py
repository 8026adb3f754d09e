"""The parts of scripts/bench/whitening.py."""
