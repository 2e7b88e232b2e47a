"""Which changes of files make a worker with `--reload` load its code again."""

import os
from pathlib import Path

from tremula.worker.source_watch import SourceWatch


def test_an_import_may_generate_a_watched_file(tmp_path: Path) -> None:
    """From the third load on, only a change between loads counts."""
    generated = tmp_path / "generated.py"
    generated.write_text("1")
    sources = SourceWatch()
    sources.watch([bytes(generated)])
    for second, is_change in enumerate([True, True, False, False]):
        with sources.loading():
            os.utime(generated, (second, second))
            sources.watch([bytes(generated)])
        assert sources.has_changed() is is_change
    generated.touch()
    assert sources.has_changed()
