# Scale the workers on the length of their RabbitMQ queue. Apply either this file or keda.yaml, not both.
#
# The actorjobs-rabbitmq secret holds the URL of the management API, such as http://user:password@rabbitmq:15672/. The
# user needs the `monitoring` tag, and empty permissions (^$) in the virtual host.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: actorjobs-worker
spec:
  scaleTargetRef: {name: actorjobs-worker}
  # Keep at least one worker. Schedules, runs that wait for a limit, delays over 29 hours, and runs whose notification
  # was lost put no message in RabbitMQ unless a worker is running, so nothing would scale up from zero.
  minReplicaCount: 1
  maxReplicaCount: 20
  # Add a trigger for each queue. The trigger that needs the most workers wins.
  triggers:
    - type: rabbitmq
      authenticationRef: {name: actorjobs-rabbitmq}
      metadata:
        # Only HTTP counts unacknowledged messages. Over AMQP, KEDA would scale down while all workers are busy.
        protocol: http
        vhostName: actorjobs
        queueName: "aj.v2:default:q.default"
        mode: QueueLength
        # The target number of waiting and running runs per worker. This is the queue's concurrency.
        value: "10"
---
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: actorjobs-rabbitmq
spec:
  secretTargetRef:
    - {parameter: host, name: actorjobs-rabbitmq, key: host}
