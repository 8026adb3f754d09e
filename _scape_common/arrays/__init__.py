"""Helpers for arrays and pytrees that do not depend on a mesh."""
