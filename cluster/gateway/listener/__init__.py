"""The listening port: uvicorn, TLS, connection limits and the framing of HTTP/1.1."""
