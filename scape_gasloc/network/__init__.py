"""Simulates the time that messages and collectives take over links of given speeds."""
