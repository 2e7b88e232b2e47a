"""Guess which parameters a decorator supplies, as in `function(job, db, *args)`.

A program that submits the job must leave out `db`, so the client has to know about it. A job can
declare that with `injected=[...]`; this module is for those that do not.

The signature of such a wrapper is the same as that of one that only passes its arguments on, so
this reads its source. If that is not certain, the types of each submission's arguments decide.

`supplied_parameters` is the first method, and `guess_payload` the second.
"""

import ast
import inspect
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from inspect import Parameter, Signature
from itertools import dropwhile
from textwrap import dedent
from types import CodeType, FunctionType
from typing import Any

from tremula.values.signatures import signature_of

_Given = Mapping[str, object]  # arguments by the names of their parameters


def supplied_parameters(function: Any) -> set[str]:
    """Return the parameters that the wrappers around a function always fill themselves."""
    wrapper = getattr(function, "__func__", function)
    inner = getattr(wrapper, "__wrapped__", None)
    if inner is None:
        return set()
    supplied = supplied_parameters(inner)
    with suppress(OSError, SyntaxError, TypeError, ValueError):  # there is no source or signature
        parameters = signature_of(inner).parameters.values()
        unfilled = [each for each in parameters if each.name not in supplied]
        by_call = [_supplied_by(call, wrapper, unfilled) for call in _calls_of(inner, wrapper)]
        if by_call:
            supplied |= set.intersection(*by_call)
    return supplied


@lru_cache
def _nodes_of(code: CodeType) -> list[ast.AST]:
    return list(ast.walk(ast.parse(dedent(inspect.getsource(code)))))


def _calls_of(inner: object, wrapper: object) -> list[ast.Call]:
    """Return a wrapper's calls of the function, unless it may have rearranged its arguments."""
    if not isinstance(wrapper, FunctionType):
        return []
    code = wrapper.__code__
    own = inspect.getargs(code)
    cells = zip(code.co_freevars, wrapper.__closure__ or (), strict=True)
    names = {name for name, cell in cells if cell.cell_contents is inner}
    calls = []
    for node in _nodes_of(code):
        match node:
            case ast.Name(own.varargs | own.varkw, ast.Store()):
                return []
            case ast.Attribute(ast.Name(own.varkw)) | ast.Subscript(ast.Name(own.varkw)):
                return []
            case ast.Call(ast.Name(name)) if name in names:
                calls.append(node)
    return calls


def _supplied_by(call: ast.Call, wrapper: FunctionType, parameters: list[Parameter]) -> set[str]:
    """Return the parameters that one call in a wrapper fills with the wrapper's own values.

    In `def wrapper(job, *args): function(job, db, *args)`, `job` and `*args` are forwarded, and the
    second parameter is supplied. The result is empty unless all positional arguments are forwarded
    in order.
    """
    code = wrapper.__code__
    own = inspect.getargs(code)
    passed = [ast.unparse(each) for each in call.args]
    rest = f"*{own.varargs}"
    forwarded = [each for each in passed if each in own.args or each.startswith("*")]
    if forwarded != [*own.args[: code.co_argcount], rest]:
        return set()
    supplied = {each.arg for each in call.keywords if each.arg}
    positional = [each for each in parameters if each.kind < Parameter.KEYWORD_ONLY]
    # A positional parameter that is supplied by keyword counts only at the end of the signature.
    # One in the middle must stay, so that the arguments after it are passed by keyword.
    names = [each.name for each in reversed(positional)]
    supplied -= set(dropwhile(supplied.__contains__, names))
    # With `*args`, the function also accepts stored payloads that name the supplied parameter.
    if all(each.kind is not Parameter.VAR_POSITIONAL for each in positional):
        split = passed.index(rest)
        pairs = list(zip(positional, passed[:split], strict=False))
        if all(each.default is Parameter.empty for each in positional):
            pairs += zip(reversed(positional), reversed(passed[split + 1 :]), strict=False)
        supplied |= {each.name for each, source in pairs if source not in forwarded}
    return supplied.difference(own.args)


def guess_payload(
    job_name: str,
    signature: Signature,
    args: Sequence[object],
    kwargs: _Given,
    encode: Callable[[_Given], dict[str, Any]],
    fits: Callable[[_Given], bool],
) -> dict[str, Any]:
    """Bind and encode a submission. `fits` returns whether arguments have the annotated types."""
    given = signature.bind_partial(*args, **kwargs).arguments
    shifted = _skip_supplied(signature, args, kwargs)
    # Prefer the plain binding, unless only the shifted one has the annotated types.
    if not shifted or fits(given) or not fits(shifted):
        return encode(given)
    first = next(iter(given))
    try:
        signature.bind(*args, **kwargs)
    except TypeError:
        _warn(f'{job_name}: a decorator seems to supply "{first}": declare it in injected=[...]')
        return encode(shifted)
    # The call is also complete for a decorator that supplies nothing.
    advice = f'If a decorator supplies "{first}", pass the arguments by keyword'
    try:
        payload = encode(given)
    except TypeError as error:
        raise TypeError(f"{error}. {advice}") from None
    _warn(
        f"an argument of {job_name} will arrive as plain JSON, because its parameter has no"
        f" annotation. {advice}"
    )
    return payload


def _skip_supplied(signature: Signature, args: Sequence[object], kwargs: _Given) -> _Given | None:
    """Bind arguments as if a decorator put its own in front: `function(job, db, *args)`."""
    unfilled = [
        each
        for each in signature.parameters.values()
        if each.kind <= Parameter.POSITIONAL_OR_KEYWORD and each.name not in kwargs
    ]
    required_count = sum(each.default is Parameter.empty for each in unfilled)
    if not 0 < len(args) < len(unfilled) or not required_count:
        return None
    supplied = max(1, required_count - len(args))
    names = [each.name for each in unfilled[supplied:]]
    return {**dict(zip(names, args, strict=False)), **kwargs}


@lru_cache  # so that each is logged once
def _warn(text: str) -> None:
    import logging  # slow to import

    logging.getLogger("tremula.jobs").warning("%s", text)
