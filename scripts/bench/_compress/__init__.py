"""The study of `compress`: its runs, and its rivals."""
