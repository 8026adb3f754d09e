"""Outer optimizers: GASLoC and those that it is compared with. They know no round."""
