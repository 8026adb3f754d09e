"""`compress`: an all-reduce of few bits in front of any optimizer."""
