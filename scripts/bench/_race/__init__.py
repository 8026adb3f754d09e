"""Parts of race.py."""
