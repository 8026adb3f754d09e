"""How an optimizer is entered from a user's own step, and the checks of that step."""
