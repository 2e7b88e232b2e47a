"""A user's module that has the name of one of our packages."""

from tremula import hook, put


@hook("orders.placed")
def remember(context):
    return [put("seen", context.content())]
