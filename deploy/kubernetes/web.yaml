# A web app that dispatches jobs, served by uvicorn. Set APP to its module:attribute.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: actorjobs-web
  labels: {app.kubernetes.io/name: actorjobs, app.kubernetes.io/component: web}
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: actorjobs, app.kubernetes.io/component: web}
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  template:
    metadata:
      labels: {app.kubernetes.io/name: actorjobs, app.kubernetes.io/component: web}
    spec:
      # 5 s for traffic to stop, 10 s for requests in flight, and a 15 s margin.
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: web
          image: actorjobs
          command: [uvicorn]
          # An empty host listens on IPv4 and IPv6. With --workers, use "::" instead (uvicorn 0.58).
          args: ["$(APP)", --host, "", --port, "8000", --timeout-graceful-shutdown, "10"]
          envFrom:
            - configMapRef: {name: actorjobs}
            - secretRef: {name: actorjobs-web}
          ports:
            - {name: http, containerPort: 8000}
          lifecycle:
            preStop:
              sleep: {seconds: 5}
          startupProbe:
            tcpSocket: {port: http}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            tcpSocket: {port: http}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            tcpSocket: {port: http}
            periodSeconds: 5
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 384Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp
          emptyDir: {}
---
apiVersion: v1
kind: Service
metadata:
  name: actorjobs-web
spec:
  selector: {app.kubernetes.io/name: actorjobs, app.kubernetes.io/component: web}
  ports:
    - {name: http, port: 80, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: actorjobs-web
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: actorjobs, app.kubernetes.io/component: web}
