"""A web application that opens and uses its client before the server forks."""

import tremula

client = tremula.open_client()
client.put("started", b"")


def hit(key):
    return client.put(key, b"")


def ask(topic):
    return client.emit_and_wait(topic, b"", timeout="90s").payload.decode()


def lock(name):
    try:
        with client.lock(name, ttl="1h"):
            return "locked"
    except RuntimeError as error:
        return error


def application(environ, start_response):
    _, view, argument = environ["PATH_INFO"].split("/")
    body = str({"hit": hit, "ask": ask, "lock": lock}[view](argument)).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
