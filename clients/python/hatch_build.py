"""Build `tremula-client` from the repository's package `tremula`, which is outside this folder."""

from pathlib import Path
from runpy import run_path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

_HERE = Path(__file__).parent
_ROOT = _HERE if (_HERE / "tremula").is_dir() else _HERE.parents[1]  # an sdist has its own copy
_NEED_THE_SERVER = "tremula/requests/types/"

VERSION = run_path(str(_ROOT / "tremula/version.py"))["VERSION"]


class ClientFiles(BuildHookInterface):
    """Adds the package and the license to the wheel and the sdist."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        files = build_data["force_include"]
        stubs = _ROOT.glob("tremula/**/*.pyi")
        for path in (*_ROOT.glob("tremula/**/*.py"), *stubs, _ROOT / "tremula/py.typed"):
            name = path.relative_to(_ROOT).as_posix()
            if not name.startswith(_NEED_THE_SERVER):
                files[str(path)] = name
        build_data.get("extra_metadata", files)[str(_ROOT / "LICENSE")] = "LICENSE"
