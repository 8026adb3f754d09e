"""Parts of ladder.py."""
