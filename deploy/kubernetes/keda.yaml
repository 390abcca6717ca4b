# Scale the workers with the load. KEDA polls the admin API, which your web app's dashboard serves, so set both URLs to
# match. The actorjobs-api secret holds a token with the `view` permission.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: actorjobs-worker
spec:
  scaleTargetRef: {name: actorjobs-worker}
  # Keep at least one worker, because workers also dispatch scheduled runs and rescue the runs of dead workers.
  minReplicaCount: 1
  maxReplicaCount: 20
  # The trigger that needs the most workers wins.
  triggers:
    - type: metrics-api
      authenticationRef: {name: actorjobs-api}
      metadata:
        url: http://actorjobs-web.default.svc/ops/jobs/api/v1/queues
        authMode: bearer
        valueLocation: '#(name=="default").ready'
        # The target number of ready runs per worker.
        targetValue: "50"
    - type: metrics-api
      authenticationRef: {name: actorjobs-api}
      metadata:
        url: http://actorjobs-web.default.svc/ops/jobs/api/v1/queues
        authMode: bearer
        valueLocation: '#(name=="default").running'
        # The target number of busy slots, out of 10 per worker. Without it, KEDA would scale down while all workers are
        # busy.
        targetValue: "8"
    - type: metrics-api
      authenticationRef: {name: actorjobs-api}
      metadata:
        url: http://actorjobs-web.default.svc/ops/jobs/api/v1/queues
        authMode: bearer
        valueLocation: '#(name=="default").unrecorded'
        # The target number of published jobs per worker that are still in RabbitMQ.
        targetValue: "50"
---
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: actorjobs-api
spec:
  secretTargetRef:
    - {parameter: token, name: actorjobs-api, key: token}
