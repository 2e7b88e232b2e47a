"""Effects that handlers return, for `from tremula.effects import ...`."""

import sys
from typing import TYPE_CHECKING

from tremula.shadowing import find

if TYPE_CHECKING:
    from hooks.effects import *  # noqa: F403
else:
    sys.modules[__name__] = find("hooks.effects:")
