"""The methods and the models in NumPy float64, from their equations. They share no code with the packages."""
