"""The parts of straggler.py: workers that train in rounds behind links of a known speed."""
