"""Reading secret, token and template files in the forms that editors and shells save them."""

from pathlib import Path

import pytest

from hooks.webhooks import secret_files
from tremula.client.connection.token_source import read_token


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
def test_file_encoding_is_detected(encoding: str, tmp_path: Path) -> None:
    """Files may have a byte-order mark or be in UTF-16, as PowerShell writes command output."""
    file = tmp_path / "kept"
    file.write_bytes("one\r\ntwo\r\n".encode(encoding))
    assert secret_files.lines({"token_file": file}, "token_file") == ["one", "two"]
    assert secret_files.text({"body_file": file}, "body_file") == "one\r\ntwo\r\n"
    file.write_bytes("one\r\n".encode(encoding))
    assert read_token(file) == "one"


def test_decoding_error_does_not_reveal_the_secret(tmp_path: Path) -> None:
    """The error for an undecodable file gives the line number and no part of the secret."""
    file = tmp_path / "kept"
    file.write_bytes(b"one\nsesame\xff\n")
    with pytest.raises(ValueError, match=r"/kept: line 2 is not text$"):
        secret_files.lines({"token_file": file}, "token_file")


def test_a_token_keeps_its_spaces(tmp_path: Path) -> None:
    """A token keeps its inner spaces, because some receivers expect a scheme in front of it."""
    file = tmp_path / "kept"
    file.write_text(" Bot abc\n\n")
    assert secret_files.lines({"token_file": file}, "token_file") == ["Bot abc"]
    assert secret_files.lines({"secret_file": file}, "secret_file") == ["Bot", "abc"]
