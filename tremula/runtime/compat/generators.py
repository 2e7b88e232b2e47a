"""Give each fork its own random numbers, unless the code has chosen a seed.

A worker imports the user's code once, and then forks. All forks would draw the same numbers from a
generator that the import has created. So `watch_seeds` notes the generators without an explicit
seed, and `reseed` seeds those again in each fork. If `exclusive_generator` finds any other, each
process has to import the code itself.
"""

import inspect
import random
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from weakref import WeakValueDictionary

from trio import run as run_trio

from tremula.runtime.interpreter.live_objects import classes, instances
from tremula.runtime.interpreter.modules import imported_modules, namespace_of

_unseeded: Final[WeakValueDictionary[int, random.Random]] = WeakValueDictionary()  # by id


@contextmanager
def watch_seeds() -> Iterator[None]:
    """Surround the import. Afterwards, a `Random` does not show whether its seed was chosen."""
    kind: Any = random.Random
    seed, setstate = kind.seed, kind.setstate

    def watched_seed(self: random.Random, a: object = None, version: int = 2) -> None:
        seed(self, a, version)
        _unseeded.pop(id(self), None)
        if a is None:
            _unseeded[id(self)] = self

    def watched_setstate(self: random.Random, state: object) -> None:
        setstate(self, state)
        _unseeded.pop(id(self), None)

    kind.seed, kind.setstate = watched_seed, watched_setstate
    try:
        yield
    finally:
        kind.seed, kind.setstate = seed, setstate


def reseed() -> None:
    """Seed the generators again that have no explicit seed. Call this in a fork."""
    for generator in list(_unseeded.values()):
        random.Random.seed(generator)
    if _unseeded_numpy_default() is not None:
        sys.modules["numpy.random"].seed()


def exclusive_generator() -> str | None:
    """Name a generator that `reseed` does not cover, if there is one.

    Forks must not share it, because its seed may come from the time or the process id.
    """
    if "torch" in sys.modules:
        return "PyTorch's random number generator"
    if "numpy.random" in sys.modules:
        default = _unseeded_numpy_default()
        if default is None or instances("numpy.random.BitGenerator") != [default]:
            return "a random number generator of numpy"
    # These notice a fork, or draw only the order of tasks or the masks of WebSocket frames.
    owners = [vars(random), run_trio.__globals__]
    owners += map(vars, instances("tempfile._RandomNameSequence"))
    harmless = {id(value) for owner in owners for value in owner.values()} | {*_unseeded}
    for writer in classes("aiohttp.http.WebSocketWriter"):
        defaults = [each.default for each in inspect.signature(writer).parameters.values()]
        harmless.update(map(id, defaults))
    for each in instances("random.Random"):
        if id(each) not in harmless and not isinstance(each, random.SystemRandom):
            return f"the random number generator {_variable_of(each)}"
    return None


def _unseeded_numpy_default() -> object:
    """Return numpy's global generator if the operating system has seeded it, or else None.

    The evidence is a seed sequence with more than 64 bits. `numpy.random.seed` removes that
    sequence, and old versions of numpy do not show it.
    """
    get = getattr(sys.modules.get("numpy.random"), "get_bit_generator", lambda: None)
    entropy = getattr(getattr(get(), "seed_seq", None), "entropy", None)
    return get() if isinstance(entropy, int) and entropy.bit_length() > 64 else None


def _variable_of(value: object) -> str:
    for module in imported_modules():
        for name, each in list(namespace_of(module).items()):
            if each is value:
                return f"{module}.{name}"
    return repr(value)
