"""`python programs SYSTEM work|submit SOCKET [OPTIONS OF THE WORKER]`."""

import sys
from importlib import import_module

system, part, *arguments = sys.argv[1:]
getattr(import_module(f"{system}_program"), part)(*arguments)
