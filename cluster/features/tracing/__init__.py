"""Export spans to an OpenTelemetry collector."""
