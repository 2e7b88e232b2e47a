"""The parts from which blocking.py and asyncio.py build their forms of the API."""
