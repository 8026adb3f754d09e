"""The methods that SCAPE and `onebit` are compared with, one file each, and the exchanges that they need."""
