"""The calls whose responses the snapshot pins: commands, HTTP routes and client methods.

The text of a step is its subject in the snapshot, so regenerate the snapshot after editing one.
"""

import json
import re
import sqlite3
from contextlib import closing

from recorder import Recorder

import tremula
from tremula import compare, effects, outbox, put


def run(r: Recorder) -> None:
    r.wait(lambda: r.fetch(r.http_port, "GET", "/readyz")[0] == 200)
    for handler in ("audit", "broken"):
        r.wait(lambda name=handler: r.run(f"group describe hook.{name}").exit_code == 0)
    for step in (
        keys, events, handlers, groups, jobs, schedules, webhooks, vetoes, members,
        python_results, failures, matched_phrases, workflows, outbox_rows, descriptions, access,
    ):  # fmt: skip
        step(r)


def keys(r: Recorder) -> None:
    r.cli("kv put a 1 --ttl 1h")
    r.cli("kv get a")
    r.plain("kv get a")
    r.plain("kv get a --raw")
    r.table("kv list")
    r.cli("kv list --count")
    r.plain("kv list --count")
    r.table("kv list --keys-only")
    r.cli("kv watch --from 1 --count 1")
    r.cli("kv export --file keys.ndjson")
    r.shape("file kv export", json.loads((r.folder / "keys.ndjson").read_text()))
    r.cli("kv import keys.ndjson")
    r.cli("kv delete a")
    r.http("PUT /kv/b?ttl_ms=3600000", 1)
    r.http("PUT /kv?key=c", 1)
    r.http("GET /kv/b")
    r.http("GET /kv/b", Accept="application/json")
    r.http("GET /kv?prefix=b")
    branch = [{"put": {"key": "d", "value": "9"}}, {"delete": {"key": "b"}}]
    r.http("POST /txn", {"if": [{"key": "d", "revision": 0}], "then": branch})
    r.http("DELETE /kv/b")
    r.http("DELETE /kv?key=c")
    r.cli("kv delete --prefix d --yes")


def events(r: Recorder) -> None:
    published = r.cli("pub orders.created 1 --key k --header a=b --wait-for audit")
    r.ids["revision"] = published["revision"]
    r.cli("sub orders.> --from earliest --count 1")
    r.table("topic list")
    r.ids["delayed"] = r.cli("pub later.on 1 --delay 1h")["id"]
    r.table("delayed list")
    r.cli("delayed cancel {delayed}")
    r.cli("event query --pattern orders.>")
    r.cli("event get {revision}")
    r.cli("event trace {revision}")
    r.cli("event export --pattern orders.> --file events.ndjson")
    r.shape("file event export", json.loads((r.folder / "events.ndjson").read_text()))
    r.cli("event import events.ndjson")
    r.cli("retention set old.> --max-age 7d")
    r.cli("retention cap --max-events 1000000")
    r.table("retention list")
    r.cli("retention delete old.>")
    r.ids["request"] = r.cli("request send prices.get apples --within 1h")["id"]
    r.cli("request listen prices.> --from earliest --count 1")
    r.cli("request answer {request} 1.20")
    r.cli("request wait {request}")
    r.ids["request"] = r.http("POST /requests/prices.get?timeout_ms=600000", "apples")["id"]
    r.http("POST /requests/{request}/reply", 1)
    r.http("GET /requests/{request}")
    r.http("POST /topics/orders.created", {"id": 7})
    r.http("POST /topics/later.on?delay_ms=3600000", 1)
    for path in (
        "topics", "events?after=0&pattern=orders.*", "events/search?pattern=orders.*",
        "events/{revision}", "events/{revision}/handlers", "traces/{revision}",
    ):  # fmt: skip
        r.http(f"GET /{path}")


def handlers(r: Recorder) -> None:
    r.cli("pub orders.created 2 --key k --wait-for audit")
    r.ids["letter"] = r.cli("pub broken.thing 1")["revision"]
    r.wait(lambda: r.run("dlq show broken {letter}").exit_code == 0)
    r.wait(lambda: (r.folder / "hook.json").read_text())
    r.surface.add("environment of a shell handler", _variables(r, "hook.env"))
    r.shape("stdin of a shell handler", json.loads((r.folder / "hook.json").read_text()))
    for command in ("list", "metrics", "history broken", "explain {revision}"):
        r.table(f"hook {command}")
    r.table("hook info broken")
    r.table("hook explain {letter} --handler broken")
    r.table("hook test audit --against {revision}..{revision} --run")
    r.cli("hook settings")
    r.cli("hook validate node.toml")
    (r.folder / "wrong.toml").write_text('[[handlers]]\nname = "h"\ntyp = "shell"\n')
    r.cli("hook validate wrong.toml")
    r.cli("hook capture set secrets/ truncated --bytes 1KiB")
    r.table("hook capture list")
    r.cli("hook capture delete secrets/")
    for path in ("handlers", "handlers/broken", "handlers/broken/history"):
        r.http(f"GET /{path}")
    r.cli("hook trigger orders.created 1")
    r.cli("hook replay audit {revision}..{revision}")
    r.cli("hook disable audit --reason test")
    r.run("pub orders.created 3")
    r.wait(lambda: "its events wait" in r.run("hook info audit --json").stdout)
    r.run("hook info audit")  # only a handler that is stuck has the field `stuck`
    r.cli("hook enable audit")
    r.http("POST /handlers/audit/disable", {"reason": "test"})
    r.http("POST /handlers/audit/enable")


def groups(r: Recorder) -> None:
    r.cli("group create billing orders.> --mode competing --from earliest")
    r.cli("group create ledger orders.> --partitions 2 --from earliest")
    r.cli("group consume ledger --count 1")
    fetched = r.http("POST /groups/billing/fetch", {"member": "w", "limit": 3, "wait": 30})
    *dead, held = fetched["events"]
    answers = [{"receipt": each["receipt"], "verdict": "dead", "error": "no"} for each in dead]
    r.http("POST /groups/billing/settle", {"member": "w", "answers": answers})
    r.ids["first"], r.ids["second"] = (each["revision"] for each in dead)
    r.ids["held"] = held["revision"]
    for command in (
        "group list", "group describe billing", "group describe hook.broken", "dlq list billing",
        "dlq list billing --by-error",
    ):  # fmt: skip
        r.table(command)
    r.cli("dlq show broken {letter}")
    r.cli("dlq edit billing {first} 2")
    r.cli("dlq export billing")
    for path in ("", "/billing", "/billing/letters", "/billing/letters/{first}"):
        r.http(f"GET /groups{path}")
    r.http("PUT /groups/billing/letters/{first}", {"payload": {"id": 8}})
    r.http("POST /groups/billing/redrive", {"revisions": [r.ids["first"]]})
    r.http("POST /groups/billing/discard", {"revisions": [r.ids["first"]]})
    r.cli("dlq redrive billing {second}")
    r.cli("dlq purge broken --all")
    r.ids["replay"] = r.cli("event replay billing --from 1 --pattern orders.> --rate 1")["id"]
    r.table("event replays")
    r.cli("event replay-cancel {replay}")
    replay = {"from_revision": 1, "options": {"rate_per_s": 1}}
    r.ids["replay"] = r.http("POST /groups/billing/replays", replay)["id"]
    r.http("GET /replays")
    r.http("DELETE /replays/{replay}")
    for command in (
        "skip billing {held}",
        "pause ledger",
        "resume ledger",
        "seek ledger latest --force",
    ):
        r.cli(f"group {command}")
    r.cli("group delete ledger --force")
    r.http("PUT /groups/spare", {"pattern": "orders.>"})
    r.http("POST /groups/spare/pause")
    r.http("POST /groups/spare/resume")
    r.http("POST /groups/spare/seek", {"start": "earliest"})
    r.http("DELETE /groups/spare")


def jobs(r: Recorder) -> None:
    r.cli("queue set mail --max-attempts 3 --rate 100/1s")
    r.http("PUT /queues/urgent", {"rate": "100/1m"})
    r.ids["job"] = r.cli("job submit mail send 1 --tag news --key k --tenant t")["id"]
    (job,) = r.http("POST /queues/mail/fetch", {"member": "j", "wait": 30})["events"]
    answer = {"receipt": job["receipt"], "verdict": "ack", "result": "sent"}
    r.http("POST /queues/mail/settle", {"member": "j", "answers": [answer]})
    r.cli("job wait mail {job}")
    r.cli("job show mail {job}")
    r.ids["late"] = r.http("POST /queues/mail/jobs", {"name": "send", "delay": "1h"})["id"]
    r.table("job list mail")
    r.table("queue list")
    for path in ("", "/mail", "/mail/jobs", "/mail/jobs/{job}"):
        r.http(f"GET /queues{path}")
    ids = {"ids": [r.ids["late"]]}
    r.cli("job move mail {late} --priority high")
    r.http("POST /queues/mail/change", {**ids, "options": {"priority": "low"}})
    r.cli("job retry mail {late}")
    r.http("POST /queues/mail/retry", ids)
    r.cli("job cancel mail {late}")
    r.http("POST /queues/mail/cancel", ids)
    r.http("POST /queues/mail/move", {**ids, "to": "urgent"})
    r.cli("job wait mail {late}")
    r.cli("queue pause mail")
    r.cli("queue resume mail")
    r.cli("job submit commands run 1 --key k --tenant t")
    with r.background("job work commands -- sh -c 'env > job.tmp; mv job.tmp job.env'"):
        r.wait((r.folder / "job.env").exists)
    r.surface.add("environment of a job command", _variables(r, "job.env"))
    r.cli("queue remove commands --yes")
    r.http("DELETE /queues/urgent")


def workflows(r: Recorder) -> None:
    r.ids["run"] = r.cli("workflow start flows order 1 --id first")["id"]
    r.cli("workflow signal flows {run} approve 1")
    r.http("POST /queues/flows/runs/{run}/signals", {"name": "ship", "value": 2})
    r.cli("workflow wait flows {run}")
    r.ids["entry"] = r.cli("workflow show flows {run}")["entries"][0]["number"]
    r.table("workflow list flows")
    r.http("GET /queues/flows/runs/{run}")
    r.http("GET /queues/flows/runs/{run}/children/{entry}")
    r.cli("workflow signal flows {run} late")
    r.ids["idle"] = r.cli("workflow start idle order")["id"]
    r.cli("workflow cancel idle {idle} --force")
    r.http("POST /queues/idle/runs", {"name": "order", "input": 1, "id": "second"})


def outbox_rows(r: Recorder) -> None:
    database = "--database sqlite:///shop.db"
    with closing(sqlite3.connect("shop.db")) as connection:
        r.cli(f"outbox init {database}")
        connection.execute("BEGIN")
        outbox.publish(connection, "outbox.written", "1")
        outbox.put(connection, "leased", "1", lease=999_999)  # refused: there is no such lease
        connection.commit()
    r.cli(f"outbox status {database}")
    r.cli(f"outbox relay --once {database}")
    r.cli(f"outbox refused {database}")
    r.cli(f"outbox retry {database}")


def schedules(r: Recorder) -> None:
    r.cli("schedule add yearly '0 0 29 2 *' --publish reports.due --zone Europe/Riga")
    r.cli("schedule run yearly")
    r.table("schedule list")
    r.table("schedule next yearly")
    for command in ("show", "pause", "resume"):
        r.cli(f"schedule {command} yearly")
    r.cli("schedule backfill yearly --from 2024-02-01 --to 2024-03-01")
    r.cli("schedule remove yearly")
    (r.folder / "crontab").write_text("0 0 29 2 * /bin/true\n")
    r.table("schedule import crontab --handlers cron.toml --dry-run")
    effect = {"publish": {"topic": "reports.due", "payload": ""}}
    r.http("PUT /schedules/s", {"timing": {"when": "0 0 29 2 *"}, "effects": [effect]})
    for path in ("", "/s", "/s/next"):
        r.http(f"GET /schedules{path}")
    for action in ("pause", "resume", "run"):
        r.http(f"POST /schedules/s/{action}")
    r.http("DELETE /schedules/s")


def webhooks(r: Recorder) -> None:
    """The receiver is the node's own metrics port, which rejects every POST."""
    r.cli("webhook create http://127.0.0.1:{http_port}/hook --events shop.> --name shop")
    r.wait(lambda: r.run("group describe hook.ep_shop").exit_code == 0)
    r.ids["sent"] = r.cli("pub shop.opened 1")["revision"]
    r.ids["delivery"] = r.wait(lambda: r.http("GET /webhooks/ep_shop/deliveries"))[0]["number"]
    r.table("webhook list")
    r.table("webhook deliveries ep_shop")
    for path in ("", "/ep_shop", "/ep_shop/deliveries", "/ep_shop/deliveries/{delivery}/answer"):
        r.http(f"GET /webhooks{path}")
    for command in (
        "show ep_shop", "test ep_shop", "resend ep_shop {sent}", "recover ep_shop --since 1h",
        "update ep_shop --set timeout=4s", "rotate ep_shop", "disable ep_shop", "enable ep_shop",
    ):  # fmt: skip
        r.cli(f"webhook {command}")
    r.http("PUT /webhooks/ep_shop", {"definition": {"timeout": "5s"}})
    r.http("POST /webhooks/ep_shop/resend", {"revision": r.ids["sent"]})
    r.http("POST /webhooks/ep_shop/recover", {"since_ms": 0})
    for action in ("test", "rotate", "disable", "enable"):
        r.http(f"POST /webhooks/ep_shop/{action}")
    r.cli("webhook delete ep_shop --force")
    definition = {"url": f"http://127.0.0.1:{r.http_port}/hook", "pattern": "press.>"}
    r.http("POST /webhooks", {"definition": definition, "options": {"name": "press"}})
    r.http("DELETE /webhooks/ep_press")


def vetoes(r: Recorder) -> None:
    r.cli("veto set totals 'json.total > 0' --keys bills/ --reason negative")
    r.cli("""kv put bills/1 '{"total": 0}'""")
    r.http("PUT /kv/bills/1", {"total": 0})
    r.wait(lambda: r.cli("event query --pattern hooks.veto.refused"))
    r.table("veto list")
    r.table("veto show totals")
    r.http("GET /vetoes")
    for command in ("disable", "enable", "remove"):
        r.cli(f"veto {command} totals")
    r.http("POST /vetoes", {"rule": {"name": "v", "keys": "bills/", "require": "json.total > 0"}})
    r.http("POST /vetoes/v/disable")
    r.http("POST /vetoes/v/enable")
    r.http("DELETE /vetoes/v")


def access(r: Recorder) -> None:
    """Runs last: once a token exists, every request needs one."""
    r.token = (r.folder / "data" / "operator-token").read_text().strip()
    r.cli("role set support --grant observe")
    token = r.cli("token create ci --grant keys.read:app/ --role support")["token"]
    r.http("GET /kv/secret", Authorization=f"Bearer {token}")
    r.http("GET /whoami", Authorization="Bearer wrong")
    r.table("token list")
    r.table("role list")
    for command in ("show ci", "change ci --role reader", "rotate ci", "revoke ci"):
        r.cli(f"token {command}")
    r.cli("role remove support")
    r.http("POST /tokens", {"name": "press", "roles": ["reader"]})
    r.http("PUT /tokens/press", {"grants": ["keys.read:site/"]})
    r.http("POST /tokens/press/rotate")
    r.http("PUT /roles/support", {"grants": ["observe"]})
    for path in ("tokens", "tokens/press", "roles", "whoami"):
        r.http(f"GET /{path}")
    r.http("DELETE /tokens/press")
    r.http("DELETE /roles/support")
    r.cli("certs init certs")
    r.cli("certs issue app --client --dir certs")


def members(r: Recorder) -> None:
    r.table("status")
    r.table("member list")
    r.cli("doctor")
    r.cli("config check node.toml")
    bench = "bench --workload put --seconds 0.1 --warm-up 0 --connections 1 --depth 1"
    while not r.table(bench)["results"][0]["latency_ms"]:
        pass  # On a busy machine, no request may finish in so short a run.
    for path in ("health", "status", "members"):
        r.http(f"GET /{path}")
    for port, paths in (
        (r.http_port, ("/livez", "/readyz", "/metrics")),
        (r.gateway_port, ("/", "/ui/", "/api/v1/openapi.json", "/api/v1/docs")),
    ):
        r.surface.add("http pages", (f"{path}={r.fetch(port, 'GET', path)[0]}" for path in paths))


def python_results(r: Recorder) -> None:
    """Annotations do not show whether a result is a list or a tuple, so call the methods."""
    with tremula.open_client(r.endpoint, options=tremula.ClientOptions(timeout="90s")) as client:
        client.contenders("free")
        revision = client.publish("python.called", "1", key="k", headers={"a": "b"})
        results = {
            "put": client.put("p", "1"),
            "get": client.get("p"),
            "range": client.range(prefix="p"),
            "batch": client.batch([put("q", "1")]),
            "txn": client.txn(
                [compare("p", "exists", "=", True)], then=[put("q", "2"), effects.get("p")]
            ),
            "publish_all": client.publish_all([tremula.publish("python.called", "2")]),
            "event": client.event(revision),
            "event.fields": client.event(revision).fields(),
            "read_events": client.read_events(revision, pattern="python.>"),
            "query_events": client.query_events(pattern="python.>"),
            "trace_events": client.trace_events(revision),
            "delayed_events": client.delayed_events(),
            "topics": client.topics(),
            "members": client.members(),
            "wait_handled": client.wait_handled("audit", r.ids["revision"]),
        }
    for name, result in results.items():
        r.shape(f"python result {name}", result)


def failures(r: Recorder) -> None:
    (r.folder / "wrong.toml").write_text("[node]\nnme = 1\n")
    for command in (
        "kv get missing", "kv put p 1 --expected-revision 0", "kv put", "kv list --limit x",
        "pub hooks.mine 1", "pub broken.thing 1 --wait-for broken", "job list missing",
        "group describe missing", "hook forget missing", "member promote missing",
        "member remove missing --yes", "leader transfer missing", "config check wrong.toml",
        "kv get a --ca missing.crt",
    ):  # fmt: skip
        r.cli(command)
    r.http("GET /kv/missing")
    r.http("PUT /kv/p", 1, If_None_Match="*")
    r.http("GET /groups/missing")
    r.http("GET /events?limit=x")
    r.http("GET /missing")


def matched_phrases(r: Recorder) -> None:
    """Clients look for these phrases in a node's errors, so they must not be reworded."""
    with tremula.open_client(r.endpoint, options=tremula.ClientOptions(timeout="90s")) as client:
        for request, name, pattern in (
            ("queue.show", "mial", r'; did you mean "mail"\?$'),
            ("group.describe", "missing", r'^[^"]*"missing"'),
        ):
            try:
                client.request(request, [name])
            except tremula.Rejected as error:
                found = bool(re.search(pattern, error.detail))
                r.surface.add(f"phrase {request} {pattern}", [f"<found>={found}"])


def descriptions(r: Recorder) -> None:
    """Record what the node says about its own routes, event types and metrics."""
    document = json.loads(r.fetch(r.gateway_port, "GET", "/api/v1/openapi.json")[2])
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            parameters = [
                each["name"] + ("!" if each.get("required") else "")
                for each in operation.get("parameters", ())
                if each["in"] != "path"
            ]
            statuses = [f"<{status}>" for status in operation["responses"]]
            items = [*parameters, *statuses, f"<id>={operation['operationId']}"]
            r.surface.add(f"route {method.upper()} {path}", items)
    for event in json.loads(r.run("hook events", "--json").stdout)["events"]:
        for name, schema in event["schema"]["properties"].items():
            types = schema.get("type", "any")
            types = types if isinstance(types, list) else [types]
            values = [f"{name}<{value}>" for value in schema.get("enum", ()) if value]
            r.surface.add(f"event {event['topic']}", [f"{name}:{'/'.join(types)}", *values])
    r.table("hook events hooks.kv.ttl_expired")
    metrics = r.fetch(r.http_port, "GET", "/metrics")[2].decode()
    for name, kind in re.findall(r"^# TYPE (\w+) (\w+)", metrics, re.MULTILINE):
        r.surface.add(f"metric {name}", [f"<type>={kind}"])
    for name, labels in re.findall(r"^(\w+)_count\{(.*)\}", metrics, re.MULTILINE):
        r.surface.add(f"metric {name}", (f"{each}!" for each in re.findall(r'(\w+)="', labels)))


def _variables(r: Recorder, file: str) -> list[str]:
    return re.findall(r"^(TREMULA_(?:HOOK|JOB)\w+)=", (r.folder / file).read_text(), re.MULTILINE)
