"""Programs of a checkout: the commands of `scape-gasloc`, and measurements in bench/ and gpu/."""
