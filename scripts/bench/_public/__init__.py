"""The six scripts of public_scripts.py."""
