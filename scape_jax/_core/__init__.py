"""What all methods share: the exchange, chains that stand still on a skip, bytes and resizing. It knows no method."""
