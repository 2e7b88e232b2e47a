"""Files of secrets, tokens and templates, as people and their editors save them."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.cli.session import read_token
from hooks.webhooks import secret_files


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
def test_a_file_is_read_as_it_was_saved(encoding: str, tmp_path: Path) -> None:
    """PowerShell writes what a command prints in UTF-16, and others a byte-order mark."""
    file = tmp_path / "kept"
    file.write_bytes("one\r\ntwo\r\n".encode(encoding))
    assert secret_files.lines({"token_file": file}, "token_file") == ["one", "two"]
    assert secret_files.text({"body_file": file}, "body_file") == "one\r\ntwo\r\n"
    file.write_bytes("one\r\n".encode(encoding))
    assert read_token(file) == "one"


def test_what_is_no_text_is_shown_to_nobody(tmp_path: Path) -> None:
    """The error gives the line, and no letter of the secret around it."""
    file = tmp_path / "kept"
    file.write_bytes(b"one\nsesame\xff\n")
    with pytest.raises(ValueError, match=r"/kept: line 2 is no text$"):
        secret_files.lines({"token_file": file}, "token_file")


def test_a_token_keeps_its_spaces(tmp_path: Path) -> None:
    """Some receivers want a scheme in front of it."""
    file = tmp_path / "kept"
    file.write_text(" Bot abc\n\n")
    assert secret_files.lines({"token_file": file}, "token_file") == ["Bot abc"]
    assert secret_files.lines({"secret_file": file}, "secret_file") == ["Bot", "abc"]
