"""`python -m cluster.cli`, which lets a command start another with the same interpreter."""

from cluster.cli import main

main()
