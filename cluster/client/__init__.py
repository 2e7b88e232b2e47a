"""The former name of `tremula.client` and its submodules."""

import sys

import tremula.client
from tremula.client import *  # noqa: F403

sys.modules[__name__] = tremula.client  # its former_paths.py finds the submodules
