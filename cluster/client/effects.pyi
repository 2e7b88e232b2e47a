from tremula.client.effects import *  # noqa: F403
