"""Find, keep and talk to child processes, for nodes, commands and workers."""
