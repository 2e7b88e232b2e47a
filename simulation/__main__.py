"""`python -m simulation`, which needs the workloads that the main wheel leaves out."""

import sys
from importlib.util import find_spec

if __name__ == "__main__":
    if find_spec("simulation.command_line") is None:
        sys.exit(
            "Tremula's own simulator workloads are not installed. In a checkout of the same "
            "version, run `./dev sim` or `pip install ./simulation`."
        )
    from simulation.command_line import main

    sys.exit(main())
