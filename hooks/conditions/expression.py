"""Tokenize and pre-check a condition before the CEL library parses it.

Conditions come from configuration files and from the replicated state. This module limits their
size, and splits the text at its outermost `&&`. It rejects syntax that it might tokenize
differently from the library: triple quotes, bytes, comments and names in backticks. Pure code, no
I/O.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from hooks.limits import CONDITION_BYTES_MAX, CONDITION_DEPTH_MAX, CONDITION_TOKENS_MAX

_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_TOKEN: Final = re.compile(
    r"""(?P<space>[ \t\r\n\f]+)
    |(?P<raw>[rR](?:"[^"\r\n]*"|'[^'\r\n]*'))
    |(?P<text>"(?:[^"\\\r\n]|\\[^\r\n])*"|'(?:[^'\\\r\n]|\\[^\r\n])*')
    |(?P<number>0[xX][0-9a-fA-F]+[uU]?|[0-9]+(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?[uU]?)
    |(?P<name>[A-Za-z_][A-Za-z0-9_]*)
    |(?P<sign>==|!=|<=|>=|&&|\|\||[-+*/%<>!?:.,()\[\]{}])""",
    re.VERBOSE,
)
# The first three would be misread as valid tokens, so they are checked before each token. The
# others only improve the error when no token matches.
_FORBIDDEN_SYNTAX: Final = (
    (re.compile(r"""[rR]?(?:\"{3}|'{3})"""), "triple-quoted strings are not supported"),
    (
        re.compile(r"""(?:[bB][rR]?|[rR][bB])["']"""),
        "bytes literals are not supported; use a string",
    ),
    (re.compile(r"//"), "comments are not supported"),
    (re.compile(r"=(?!=)"), 'to compare write "=="'),
    (re.compile(r"&"), '"and" is written "&&"'),
    (re.compile(r"\|"), '"or" is written "||"'),
    (re.compile(r"""["']"""), "an unterminated or multi-line string"),
)
_CLOSING: Final = {")": "(", "]": "[", "}": "{"}


class ExpressionError(ValueError):
    """An invalid expression. The message is meant for its author."""


class Unsupported(ExpressionError):
    """An invalid expression that may be in use already, so it must not stop a file from
    loading."""


class Token(NamedTuple):
    """A CEL token."""

    kind: str  # "text", "number", "name" or "sign"; the operator `in` is a sign
    text: str
    start: int

    @property
    def end(self) -> int:
        return self.start + len(self.text)


class Expression(NamedTuple):
    """A tokenized expression that is safe to parse."""

    text: str
    tokens: Sequence[Token]
    pairs: Mapping[int, int]  # the token index of each bracket -> that of its match

    def parts(self) -> Iterator[tuple[int, int]]:
        """Yield the half-open token range of each operand of the outermost `&&`.

        There is only one part if `||` or `? :`, which have lower precedence, occur outside all
        brackets.
        """
        cuts: list[int] = []
        index = 0
        while index < len(self.tokens):
            text = self.tokens[index].text
            if self.tokens[index].kind == "sign":
                if text in ("||", "?"):
                    cuts = []
                    break
                if text == "&&":
                    cuts.append(index)
                index = self.pairs[index] if text in ("(", "[", "{") else index
            index += 1
        first = 0
        for cut in (*cuts, len(self.tokens)):
            yield first, cut
            first = cut + 1

    def source_of(self, first: int, end: int) -> str:
        """Return the source text of a token range."""
        return self.text[self.tokens[first].start : self.tokens[end - 1].end] if end > first else ""

    def words(self) -> list[str]:
        """Return the source of each token for the library, with the whitespace before it."""
        words, end = [], 0
        for token in self.tokens:
            word = token.text
            if token.kind == "text" and word[0] in "rR" and word[-2] == "\\":
                word = word[1:].replace("\\", "\\\\")  # the library cannot parse r"\"
            words.append(self.text[end : token.start] + word)
            end = token.end
        return words

    def calls(self) -> Iterator[tuple[int, str, int]]:
        """Yield the token index of each called name, the name, and the index of the call's `)`."""
        for index, (token, following) in enumerate(pairwise(self.tokens)):
            if token.kind == "name" and following.text == "(":
                yield index, token.text, self.pairs[index + 1]

    def path_ending_at(self, index: int) -> tuple[str, ...]:
        """Return the names of a path such as `json.a.b`, or () if no such path ends at a token."""
        path: list[str] = []
        while index >= 0 and self.tokens[index].kind == "name":
            path.insert(0, self.tokens[index].text)
            if index == 0 or self.tokens[index - 1].text != ".":
                return tuple(path)
            index -= 2
        return ()


def tokenize(text: str) -> Expression:
    """Tokenize a condition. Raises ExpressionError."""
    size = len(text.encode(errors="replace"))
    if size > CONDITION_BYTES_MAX:
        raise ExpressionError(f"{size} bytes; at most {CONDITION_BYTES_MAX}")
    if _SURROGATE.search(text):
        raise ExpressionError("has a lone surrogate; expected valid Unicode")
    tokens = list(_tokens(text))
    if not tokens:
        raise ExpressionError("is empty; expected a boolean expression")
    if len(tokens) > CONDITION_TOKENS_MAX:
        raise ExpressionError(f"{len(tokens)} tokens; at most {CONDITION_TOKENS_MAX}")
    return Expression(text, tokens, _match_brackets(tokens))


def _tokens(text: str) -> Iterator[Token]:
    position = 0
    while position < len(text):
        for pattern, message in _FORBIDDEN_SYNTAX[:3]:
            if pattern.match(text, position):
                raise ExpressionError(f"{message} ({_describe_position(text, position)})")
        found = _TOKEN.match(text, position)
        if found is None:
            for pattern, message in _FORBIDDEN_SYNTAX[3:]:
                if pattern.match(text, position):
                    raise ExpressionError(f"{message} ({_describe_position(text, position)})")
            raise ExpressionError(
                f"unknown character {text[position]!r} ({_describe_position(text, position)})"
            )
        kind, word = str(found.lastgroup), found.group()
        if kind == "name" and word == "in":
            kind = "sign"
        if kind != "space":
            yield Token("text" if kind == "raw" else kind, word, position)
        position = found.end()


def _match_brackets(tokens: Sequence[Token]) -> dict[int, int]:
    pairs: dict[int, int] = {}
    open_: list[int] = []
    for index, token in enumerate(tokens):
        if token.kind != "sign":
            continue
        if token.text in _CLOSING.values():
            open_.append(index)
            if len(open_) > CONDITION_DEPTH_MAX:
                raise ExpressionError(f"brackets are nested more than {CONDITION_DEPTH_MAX} deep")
        elif token.text in _CLOSING:
            if not open_ or tokens[open_[-1]].text != _CLOSING[token.text]:
                raise ExpressionError(f'a "{token.text}" closes nothing (character {token.start})')
            pairs[index] = open_[-1]
            pairs[open_.pop()] = index
    if open_:
        unclosed = tokens[open_[-1]]
        raise ExpressionError(f'a "{unclosed.text}" is not closed (character {unclosed.start})')
    return pairs


def _describe_position(text: str, position: int) -> str:
    """Describe a position for an error message."""
    return f"at {text[position : position + 20]!r}"
