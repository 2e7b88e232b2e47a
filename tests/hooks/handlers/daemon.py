"""A program that daemonizes in the classic way: fork, setsid, fork.

The daemon writes its pid to the file named by the argument, lets the parent exit, and then sleeps.
"""

import os
import sys
import time

if __name__ == "__main__":
    read_end, write_end = os.pipe()
    if os.fork():
        os.read(read_end, 1)
        os._exit(0)
    os.setsid()
    if os.fork():
        os._exit(0)
    nothing = os.open(os.devnull, os.O_RDWR)
    for descriptor in range(3):
        os.dup2(nothing, descriptor)
    with open(sys.argv[1], "w") as file:
        file.write(str(os.getpid()))
    os.write(write_end, b".")
    time.sleep(600)
