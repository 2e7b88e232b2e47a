"""Run `cluster bench` with the given arguments against a temporary cluster."""

import sys

from tests.harness.cleanup import run_program, scratch_folder


def main(arguments: list[str]) -> int:
    """Return the exit code of `cluster bench`."""
    cluster = [sys.executable, "-m", "cluster.cli"]
    needs_hooks = arguments[:1] in (["hooks"], ["webhooks"])
    hooks = ["--hooks", "configs/bench-hooks.toml"] if needs_hooks else []
    with scratch_folder("bench-") as folder:
        dev = [*cluster, "dev", "--data", str(folder / "nodes"), *hooks]
        return run_program([*dev, "--", *cluster, "bench", *arguments]).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
