"""Turn tracing on if the standard OTEL_* variables ask for it, and report whether it works.

A problem with tracing never stops a process: the variables may be meant for its handlers.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

_ENDPOINTS: Final = ("OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")
_PROTOCOLS: Final = ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL")
_PACKAGES: Final = {
    "http/protobuf": "'.[otel]'",
    "grpc": "'.[otel]' opentelemetry-exporter-otlp-proto-grpc",
}


class Export:
    """The state of a process's span export."""

    def __init__(self) -> None:
        self.is_on = False
        self.problem: str | None = None  # why tracing is off although it is configured
        self.is_failing = False  # the last export failed
        self.lost_spans = 0

    def record(self, spans: int, is_exported: bool) -> None:
        """Record the result of an export. Called in the exporter's thread."""
        self.is_failing = not is_exported
        self.lost_spans += 0 if is_exported else spans


@contextmanager
def exporting(
    environment: Mapping[str, str], attributes: Mapping[str, str], warn: Callable[[str], None]
) -> Iterator[Export]:
    """Export this process's spans during the block. `attributes` describe the process."""
    export = Export()
    shut_down = _start(export, environment, attributes)
    if export.problem is not None:
        warn(export.problem)
    try:
        yield export
    finally:
        if shut_down is not None:
            shut_down()


def _start(
    export: Export, environment: Mapping[str, str], attributes: Mapping[str, str]
) -> Callable[[], None] | None:
    def setting(name: str) -> str:
        return environment.get(name, "").strip().lower()

    exporters = setting("OTEL_TRACES_EXPORTER") or ("otlp" if any(map(setting, _ENDPOINTS)) else "")
    if exporters in ("", "none") or setting("OTEL_SDK_DISABLED") == "true":
        return None
    protocol = next(filter(None, map(setting, _PROTOCOLS)), "http/protobuf")
    if "otlp" not in map(str.strip, exporters.split(",")):
        problem = "OTEL_TRACES_EXPORTER must be otlp or none"
    elif protocol not in _PACKAGES:
        problem = f"OTEL_EXPORTER_OTLP_PROTOCOL must be {' or '.join(_PACKAGES)}"
    else:
        try:
            from tremula.tracing import sdk  # optional, and slow to import

            shut_down = sdk.install(protocol, attributes, export.record)
        except ImportError:
            problem = (
                f"OTEL_* variables ask for it. In a checkout: pip install {_PACKAGES[protocol]}"
            )
        except Exception as error:  # its message may quote a header or a URL with credentials
            problem = f"an OTEL_* variable has an invalid value ({type(error).__name__})"
        else:
            export.is_on = True
            return shut_down
    export.problem = f"tracing is off: {problem}"
    return None
