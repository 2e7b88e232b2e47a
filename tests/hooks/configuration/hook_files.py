"""Write sample modules and handler files into a hooks directory."""

from pathlib import Path

HOOK = "from tremula import hook\n\n@hook('orders.*')\ndef {name}(context): ...\n"
HANDLER = '[[handlers]]\npattern = "orders.*"\ntype = "shell"\ncommand = "true"\n'


def write(folder: Path, **files: str) -> None:
    for name, text in files.items():
        (folder / name.replace("__", ".")).write_text(text)
