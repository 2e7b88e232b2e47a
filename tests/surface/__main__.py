"""Print the public surface of the Tremula that this interpreter imports.

    python tests/surface [CLIENT_PORT PEER_PORT HTTP_PORT GATEWAY_PORT]

The collector runs against released versions too, so it imports nothing from `tests` and finds
internal tables by name instead of by module path. See README.md for the format.
"""

import os
import sys
import tempfile
from pathlib import Path

import declarations
import django_api
import python_api
import scenario
from entries import Surface
from recorder import running_node

DEFAULT_PORTS = (11470, 11471, 11472, 11473)


def main() -> None:
    for name in [name for name in os.environ if name.startswith("TREMULA_")]:
        del os.environ[name]
    ports = [int(port) for port in sys.argv[1:]] or DEFAULT_PORTS
    surface = Surface()
    python_api.collect(surface)
    declarations.collect(surface)
    django_api.collect(surface)
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        with running_node(surface, Path(folder), ports) as recorder:
            scenario.run(recorder)
    sys.stdout.write(surface.dump())


main()
