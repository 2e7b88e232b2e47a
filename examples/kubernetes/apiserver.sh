#!/bin/sh
# Run kube-apiserver on the etcd port of `cluster dev`. It stores JSON, so that hooks can read it.
set -eu
cd "$(dirname "$0")/.tremula"
# kube-apiserver gives up after 20 s without its store, and a busy machine may need longer to start it.
until python3 -c 'import socket; socket.create_connection(("127.0.0.1", 2379))' 2> /dev/null; do sleep 0.5; done
exec kube-apiserver --etcd-servers=http://127.0.0.1:2379 --storage-media-type=application/json \
    --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none \
    --cert-dir=certificates --token-auth-file=tokens.csv --authorization-mode=RBAC \
    --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key \
    --service-account-issuer=https://127.0.0.1:6443 --service-cluster-ip-range=127.1.0.0/24
