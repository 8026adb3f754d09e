"""Who averages with whom, and in which form the numbers travel. It knows no outer optimizer."""
