"""Search the data directories of real nodes for a secret."""

from tests.runbooks.site import Site

SECRET = "correct-horse-battery"


def files_with_secret(site: Site, machines: str) -> list[str]:
    folders = [site.path(name, "/var/lib/tremula") for name in machines]
    paths = [path for folder in folders for path in folder.rglob("*") if path.is_file()]
    return [str(path) for path in paths if SECRET.encode() in path.read_bytes()]
