"""Errors that programs catch, for `from tremula.errors import ...`."""

import sys
from typing import TYPE_CHECKING

from tremula.shadowing import find

if TYPE_CHECKING:
    from cluster.errors import *  # noqa: F403
else:
    sys.modules[__name__] = find("cluster.errors:")
