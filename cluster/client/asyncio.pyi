from tremula.client.asyncio import *  # noqa: F403
