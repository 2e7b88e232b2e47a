"""Handlers written for earlier releases import the decorators and their context from here."""

from tremula.runtime.api.context import ClientUnavailable, HookContext
from tremula.runtime.api.decorators import hook, job
from tremula.runtime.api.exceptions import GiveUp, Snooze, Veto
from tremula.runtime.loading.declarations import is_marked, marked
from tremula.runtime.loading.registry import BuiltIn, Function, RegisteredFunction, Registry

__all__ = [
    "BuiltIn", "ClientUnavailable", "Function", "GiveUp", "HookContext", "RegisteredFunction",
    "Registry", "Snooze", "Veto", "hook", "is_marked", "job", "marked",
]  # fmt: skip
