"""Small functions of arrays and trees, which know nothing of a mesh."""
