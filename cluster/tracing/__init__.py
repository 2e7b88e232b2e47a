"""Export spans to an OpenTelemetry collector. `hooks.tracing` creates them."""
