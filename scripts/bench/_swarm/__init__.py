"""The parts of swarm.py and straggler.py: members that train in rounds behind links of a known speed."""
