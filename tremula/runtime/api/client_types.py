"""The types of `context.client`. The runtime imports no client, so only the stub names them."""

from typing import Any

Client = Any
AsyncClient = Any
