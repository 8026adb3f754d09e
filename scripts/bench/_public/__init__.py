"""The scripts and models of public_scripts.py."""
