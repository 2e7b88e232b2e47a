"""Replace `{file}` in a check or reload command. In a shell script, the path never becomes code.

A path with special characters is passed in a variable. The script refers to that in the way that
the quotes around the placeholder require, so a misread script can at worst get a wrong path.

For example:

    cat {file}      cat "${TREMULA_FILE}"
    cat "{file}"    cat "${TREMULA_FILE}"
    cat '{file}'    cat ''"${TREMULA_FILE}"''
"""

import re
import shlex
from collections.abc import Sequence
from typing import Final

from hooks.configuration.file_settings import FILE_PLACEHOLDER

FILE_VARIABLE: Final = "TREMULA_FILE"
_SHELLS: Final = ("sh", "ash", "bash", "dash", "ksh", "zsh")
_SCRIPT_OPTION: Final = re.compile(r"-[a-z]*c[a-z]*")  # -c, or a combination such as -ec
_VALUE: Final = f"${{{FILE_VARIABLE}}}"
# What replaces the placeholder inside each kind of quotes. Single quotes have to be closed first.
_REFERENCES: Final = {"'": f"'\"{_VALUE}\"'", '"': _VALUE}
_PLACEHOLDER: Final = FILE_PLACEHOLDER.pattern
_COMMENT: Final = r"(?<![^\s;&|(])#[^\n]*"  # from a # that starts a word to the end of the line
# Matches `<<END`, the `rest` of that line, and the `body` up to END. `literal` is set if END is
# quoted.
_HERE_DOCUMENT: Final = (
    r"<<-?[ \t]*(?P<literal>['\"\\]?)(?P<end>\w+)['\"]?(?P<rest>[^\n]*\n)"
    r"(?P<body>.*?^\t*(?P=end)$)"
)
# The tokens that matter inside each kind of quotes: the placeholder and the closing quote, and in
# double quotes also escapes and the start of a command substitution.
_TOKENS: Final = {
    "'": re.compile(rf"{_PLACEHOLDER}|'"),
    '"': re.compile(rf'{_PLACEHOLDER}|\\.|\$\(|["`]', re.DOTALL),
}
_UNQUOTED_TOKENS: Final = re.compile(
    rf"{_PLACEHOLDER}|\\.|['\"`()]|{_COMMENT}|{_HERE_DOCUMENT}", re.DOTALL | re.MULTILINE
)


def insert_path(words: Sequence[str], path: str) -> list[str]:
    """Return the arguments of a command, which needs `FILE_VARIABLE` in its environment."""
    arguments = [FILE_PLACEHOLDER.sub(lambda _: path, word) for word in words]
    if shlex.quote(path) != path and (index := _find_script(words)):
        arguments[index] = _refer_to_path(words[index], path)
    return arguments


def _find_script(words: Sequence[str]) -> int | None:
    """Return the position of the script in a command such as `env bash -e -c SCRIPT`."""
    is_shell = False
    for index, word in enumerate(words[:-1]):
        if is_shell and _SCRIPT_OPTION.fullmatch(word):
            return index + 1
        is_shell = is_shell or word.rpartition("/")[2] in _SHELLS
    return None


def _refer_to_path(script: str, path: str) -> str:
    """Scan a script, tracking the open quotes, and replace each placeholder to suit them."""
    result, position = "", 0
    closers = [""]  # a stack of the characters that close the open quotes and parentheses
    while found := _TOKENS.get(closers[-1], _UNQUOTED_TOKENS).search(script, position):
        token = text = found[0]
        if FILE_PLACEHOLDER.fullmatch(token):
            text = _REFERENCES.get(closers[-1], f'"{_VALUE}"')
        elif token == closers[-1]:
            closers.pop()
        elif token in ("'", '"', "`", "(", "$("):
            closers.append(")" if token.endswith("(") else token)
        elif token.startswith("<<"):
            # A literal document expands no variable, so it gets the path itself. That is unsafe if
            # the path has a newline, because its next line could end the document.
            value = path if found["literal"] and "\n" not in path else _VALUE
            text = script[found.start() : found.start("rest")] + _refer_to_path(found["rest"], path)
            text += value.join(FILE_PLACEHOLDER.split(found["body"]))
        result += script[position : found.start()] + text
        position = found.end()
    return result + script[position:]
