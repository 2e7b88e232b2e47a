"""Export spans to an OpenTelemetry collector, from nodes, gateways and workers."""
