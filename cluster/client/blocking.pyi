from tremula.client.blocking import *  # noqa: F403
