"""Parts of comm.py and straggler.py, which measure over shaped links."""
