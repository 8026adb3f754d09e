"""Tokenizes text into token files."""

from scape_gasloc.prepare._prepare import Notes, Settings, State, describe_notes, prepare
