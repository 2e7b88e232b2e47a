# Gives each pod its DNS name.
apiVersion: v1
kind: Service
metadata:
  name: tremula
spec:
  clusterIP: None
  # A pod is ready only after it has found the others by these names.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: tremula
  ports:
    - { name: client, port: 7470 }
    - { name: peer, port: 7471 }
    - { name: http, port: 7472 }
    - { name: gateway, port: 7473 }
---
# Sends clients to ready pods.
apiVersion: v1
kind: Service
metadata:
  name: tremula-client
spec:
  selector:
    app.kubernetes.io/name: tremula
  ports:
    - { name: client, port: 7470 }
    - { name: gateway, port: 7473 }
