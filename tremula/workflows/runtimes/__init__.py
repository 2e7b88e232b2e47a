"""Adapters for trio, asyncio and blocking code. Everything else is written once, as coroutines."""
