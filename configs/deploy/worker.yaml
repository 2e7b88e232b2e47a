# Workers on Kubernetes. They need an image with your code, and the Secret tremula-worker with
# ca.crt, worker.crt and worker.key. `cluster docs containers` shows how to create it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: tremula-worker
spec:
  replicas: 2
  strategy:
    rollingUpdate: { maxUnavailable: 0 }
  selector:
    matchLabels:
      app.kubernetes.io/name: tremula-worker
  template:
    metadata:
      labels:
        app.kubernetes.io/name: tremula-worker
    spec:
      terminationGracePeriodSeconds: 70
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: worker
          image: app # replace it with the name in your registry
          imagePullPolicy: IfNotPresent
          # Keep it the container's first process: its end then proves that all of its code has
          # ended, and after a restart the jobs wait for no lease. The record is in /dev/shm.
          command: [tremula-worker]
          args: [--drain, 60s, --health, "0.0.0.0:8081", app.jobs]
          env:
            - name: TREMULA_ENDPOINTS
              value: tremula-0.tremula:7470,tremula-1.tremula:7470,tremula-2.tremula:7470
            - { name: TREMULA_CA, value: /etc/tremula-worker/ca.crt }
            - { name: TREMULA_CERTIFICATE, value: /etc/tremula-worker/worker.crt }
            - { name: TREMULA_KEY, value: /etc/tremula-worker/worker.key }
          ports:
            - { name: health, containerPort: 8081 }
          livenessProbe:
            httpGet: { path: /live, port: health }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /ready, port: health }
            periodSeconds: 2
            timeoutSeconds: 5
          resources:
            requests: { cpu: 500m, memory: 256Mi }
            limits: { memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: tls, mountPath: /etc/tremula-worker, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: tls
          secret: { secretName: tremula-worker, defaultMode: 0440 }
        - name: tmp
          emptyDir: {}
