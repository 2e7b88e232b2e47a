"""One node, composed of all the other rooms, and the program that runs it."""
