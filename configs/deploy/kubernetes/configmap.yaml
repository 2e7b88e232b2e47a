# One configuration for all pods. The StatefulSet sets node.name, tls.certificate, tls.key and
# initial.admin_token_hash through environment variables.
apiVersion: v1
kind: ConfigMap
metadata:
  name: tremula
data:
  node.toml: |
    [node]
    # Not the root of the volume, which Kubernetes opens to the group.
    data_dir = "/var/lib/tremula/data"

    [cluster]
    peers = [
      { name = "tremula-0", address = "tremula-0.tremula:7471" },
      { name = "tremula-1", address = "tremula-1.tremula:7471" },
      { name = "tremula-2", address = "tremula-2.tremula:7471" },
    ]

    [listen]
    client = "0.0.0.0:7470"
    peer = "0.0.0.0:7471"
    http = "0.0.0.0:7472"

    [tls]
    ca = "/etc/tremula-tls/ca.crt"

    # It uses the pod's certificate. List each further --host of `cluster init` here.
    [gateway]
    listen = "0.0.0.0:7473"
    hosts = ["tremula-client", "*.tremula"]

    [hooks]
    directory = "/etc/tremula-hooks"

    [initial]
    admins = ["admin"]
    certificate_role = "none"
    retention_max_age = "30d"
    retention_max_bytes = 4_294_967_296

    [log]
    format = "json"
