"""Inspect a user's code, whose annotations may name classes that only type checkers import.

Python evaluates all annotations of a function or class when one is read. Here an unknown name
stays a forward reference, so that it matters only where a value needs that type.
"""

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable, Mapping
from typing import Any


def signature_of(function: Callable[..., Any], *, unwrap: bool = True) -> inspect.Signature:
    return inspect.signature(function, follow_wrapped=unwrap, annotation_format=Format.FORWARDREF)


def annotations_of(owner: Any) -> Mapping[str, Any]:
    return get_annotations(owner, format=Format.FORWARDREF)
