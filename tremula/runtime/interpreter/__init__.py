"""This process's modules, open files and sockets."""
