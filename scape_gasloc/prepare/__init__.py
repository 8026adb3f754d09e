"""Tokenizes text into token files."""
