"""Implements SCAPE. `compensated/` has our rule, `paper/` the published one, and this folder what both share."""
