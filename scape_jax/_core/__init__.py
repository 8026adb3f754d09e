"""Holds what all methods share: collectives, clipping, skipped steps, byte counts and resizing."""
