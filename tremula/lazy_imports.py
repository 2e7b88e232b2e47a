"""trio, imported when one of its names is first used (docs/adr/0071).

A program that only makes requests must not import trio: that would double its start-up time, and it
fails under gevent. Modules that such a program loads take `trio` from here, and use it only inside
functions and in annotations that are not evaluated.
"""

import sys
from importlib import import_module
from typing import TYPE_CHECKING

from tremula.shadowing import find


class _LazyTrio:
    def __getattr__(self, name: str) -> object:
        if name.startswith("_"):  # tools that inspect a module's globals probe for such names
            raise AttributeError(name)
        if "trio" not in sys.modules:
            find("trio:")  # its error names a user's file that is in the way, such as queue.py
        value = getattr(import_module("trio"), name)
        setattr(self, name, value)
        return value


if TYPE_CHECKING:
    import trio as trio
else:
    trio = _LazyTrio()
