"""The former name of `tremula.client` and its submodules."""

import sys
from importlib import import_module
from pkgutil import walk_packages

import tremula.client
from tremula.client import *  # noqa: F403

# The same module objects under both names, so that each class exists only once.
for _found in walk_packages(tremula.client.__path__, "tremula.client."):
    sys.modules[_found.name.replace("tremula", "cluster", 1)] = import_module(_found.name)
sys.modules[__name__] = tremula.client
