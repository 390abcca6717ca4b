apiVersion: apps/v1
kind: Deployment
metadata:
  name: actorjobs-worker
  labels: {app.kubernetes.io/name: actorjobs, app.kubernetes.io/component: worker}
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: actorjobs, app.kubernetes.io/component: worker}
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  template:
    metadata:
      labels: {app.kubernetes.io/name: actorjobs, app.kubernetes.io/component: worker}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9464"}
    spec:
      # ACTORJOBS_GRACE, plus 5 s for cleanup and a 15 s margin. Workers pull their work, so they need no preStop hook.
      terminationGracePeriodSeconds: 45
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: actorjobs
          args: [worker, --health-port, "8081", --metrics-port, "9464"]
          envFrom:
            - configMapRef: {name: actorjobs}
            - secretRef: {name: actorjobs}
          env:
            - {name: ACTORJOBS_GRACE, value: "25"}
          ports:
            - {name: health, containerPort: 8081}
            - {name: metrics, containerPort: 9464}
          startupProbe:
            httpGet: {path: /live, port: health}
            periodSeconds: 2
            failureThreshold: 60
          # /live ignores the store, so that a database outage does not restart workers. If the event loop is blocked
          # for 300 s, the worker logs a stack trace and exits. The probe covers hangs that prevent even that.
          livenessProbe:
            httpGet: {path: /live, port: health}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 36
          readinessProbe:
            httpGet: {path: /ready, port: health}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests: {cpu: 100m, memory: 192Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        # This keeps the lock file with which a restarted worker proves that its predecessor died.
        - name: tmp
          emptyDir: {}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: actorjobs-worker
spec:
  maxUnavailable: 1
  # Don't let an unready worker block a node drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: actorjobs, app.kubernetes.io/component: worker}
