"""Holds the measurements of scale.py."""
