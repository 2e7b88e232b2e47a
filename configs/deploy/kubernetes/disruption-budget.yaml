apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tremula
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: tremula
