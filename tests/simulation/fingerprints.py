"""Compute one seed's fingerprint in processes with different string hash seeds."""

import os
import subprocess
import sys


def fingerprints(module: str, seed: int) -> list[str]:
    """Run the module's `World` with three nodes in two processes, and return both fingerprints."""
    program = (
        f"from {module} import World; w = World({seed}, 3); w.run(); print(w.trace.fingerprint)"
    )
    return [
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            check=True,
            text=True,
        ).stdout.strip()
        for hash_seed in ("1", "4711")
    ]
