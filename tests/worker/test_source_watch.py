"""Which changes of files make a worker with `--reload` load its code again."""

import os
from pathlib import Path

from tremula.worker.source_watch import SourceWatch


def test_an_import_may_generate_a_watched_file(tmp_path: Path) -> None:
    """During a load only a new content counts. Afterwards, `touch` does too."""
    generated = tmp_path / "generated.py"
    generated.write_text("1")
    sources = SourceWatch()
    sources.watch([bytes(generated)])
    for second, (text, is_change) in enumerate([("1", False), ("2", True), ("2", False)]):
        with sources.loading():
            generated.write_text(text)
            os.utime(generated, (second, second))
            sources.watch([bytes(generated)])
        assert sources.has_changed() is is_change
    generated.touch()
    assert sources.has_changed()
