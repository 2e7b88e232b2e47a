"""A synthetic package index in Debian's format, for machines without apt-cache."""

from collections.abc import Iterator


def sample_index(packages: int) -> Iterator[str]:
    """Yield lines in the format of `apt-cache dumpavail`. The last package appears twice."""
    for line in range(packages):
        number = min(line, packages - 2)
        yield f"Package: aspen-{number}\n"
        yield f"Version: {1 + number % 3}:{number % 10}.{number % 7}-1+deb12u1\n"
        yield f"Installed-Size: {number * 37 % 90_000}\n"
        yield "Maintainer: Zoë Müller <zoe@example.org>\n"
        yield f"Depends: libc6 (>= 2.34), aspen-data (<= {number})\n"
        yield f"Description: tree number {line}\n"
        yield "Tag: role::program, interface::commandline,\n"
        yield " works-with::text\n"
        yield "\n"
