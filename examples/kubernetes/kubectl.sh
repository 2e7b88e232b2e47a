#!/bin/sh
# Run kubectl against this example's API server, whatever your own kubeconfig says.
state=$(dirname "$0")/.tremula
exec kubectl --kubeconfig=/dev/null --cache-dir="$state/cache" --server=https://127.0.0.1:6443 \
    --certificate-authority="$state/certificates/apiserver.crt" \
    --token="$(cut -d , -f 1 "$state/tokens.csv")" "$@"
