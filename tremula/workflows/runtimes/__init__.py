"""What differs between trio, asyncio and blocking code. All else is written once, as coroutines."""
