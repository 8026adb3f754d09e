"""Replications of the SCAPE and GASLoC papers."""
