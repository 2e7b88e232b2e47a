# It needs the Secret tremula-tls; `cluster docs containers` shows how to create it.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tremula
spec:
  serviceName: tremula
  replicas: 3
  # With OrderedReady, the first pod would wait for a cluster whose other pods wait for it.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: tremula
  template:
    metadata:
      labels:
        app.kubernetes.io/name: tremula
    spec:
      terminationGracePeriodSeconds: 80
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: tremula
      containers:
        - name: tremula
          image: tremula # replace it with the name in your registry
          imagePullPolicy: IfNotPresent
          args: [node, start, --config, /etc/tremula/node.toml]
          env:
            - name: TREMULA__NODE__NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: TREMULA__TLS__CERTIFICATE
              value: /etc/tremula-tls/$(TREMULA__NODE__NAME).crt
            - name: TREMULA__TLS__KEY
              value: /etc/tremula-tls/$(TREMULA__NODE__NAME).key
            - name: TREMULA__INITIAL__ADMIN_TOKEN_HASH
              valueFrom:
                secretKeyRef: { name: tremula-tls, key: token-hash, optional: true }
          ports:
            - { name: client, containerPort: 7470 }
            - { name: peer, containerPort: 7471 }
            - { name: http, containerPort: 7472 }
            - { name: gateway, containerPort: 7473 }
          # Only readiness depends on other pods, so a lost quorum causes no restarts.
          startupProbe:
            httpGet: { path: /livez, port: http, scheme: HTTPS }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 180
          livenessProbe:
            httpGet: { path: /livez, port: http, scheme: HTTPS }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: http, scheme: HTTPS }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          resources:
            requests: { cpu: 500m, memory: 512Mi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/tremula, readOnly: true }
            - { name: tls, mountPath: /etc/tremula-tls, readOnly: true }
            - { name: hooks, mountPath: /etc/tremula-hooks, readOnly: true }
            - { name: data, mountPath: /var/lib/tremula }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: config
          configMap: { name: tremula }
        - name: tls
          secret: { secretName: tremula-tls, defaultMode: 0440 }
        - name: hooks
          configMap: { name: tremula-hooks, optional: true, defaultMode: 0555 }
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 20Gi }
