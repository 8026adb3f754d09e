"""Implements collectives for CPU processes, and counts the bytes that a compiled program sends."""
