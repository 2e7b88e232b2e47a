"""Compare the client's start-up time with the last release."""

import resource
import subprocess
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from tests.harness.cli_node import running_node
from tests.harness.previous_release import previous_release

ROUNDS = 41
FIRST_REQUEST = "from tremula import open_client\nwith open_client() as client: client.get('k')"


def cpu_ms(program: str, variables: dict[str, str]) -> float:
    """Return the CPU time of a whole process."""
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    subprocess.run([sys.executable, "-c", program], env=variables, check=True)
    return 1000 * (sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before)


def main() -> None:
    with TemporaryDirectory() as name, running_node(Path(name)) as endpoint:
        current = {"TREMULA_ENDPOINTS": endpoint}
        cases = {
            "last release": (FIRST_REQUEST, current | previous_release(Path(name) / "release")),
            "this version": (FIRST_REQUEST, current),
        }
        for case in cases.values():
            cpu_ms(*case)  # compiles the bytecode
        rounds = [[cpu_ms(*case) for case in cases.values()] for _ in range(ROUNDS)]
    for at, title in enumerate(cases):
        ratio = median(each[at] / each[0] for each in rounds)
        print(f"{title:18}{median(each[at] for each in rounds):5.0f} ms  {ratio:.2f}")


if __name__ == "__main__":
    main()
