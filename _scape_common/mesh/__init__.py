"""Maps functions over the workers of any mesh, and computes the shardings of their arrays."""
