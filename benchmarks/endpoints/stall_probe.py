"""Request a node's HTTP port until stdin closes, and print the longest wait in seconds."""

import os
import select
import socket
import sys
from time import monotonic

if __name__ == "__main__":
    longest_s = 0.0
    os.write(1, b"started")
    while not select.select([sys.stdin], [], [], 0.005)[0]:
        began = monotonic()
        with socket.create_connection(("127.0.0.1", int(sys.argv[1])), timeout=60) as connection:
            connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
            connection.recv(1)
        longest_s = max(longest_s, monotonic() - began)
    os.write(1, b"%f" % longest_s)
