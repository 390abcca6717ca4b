# Use this as the base of an overlay that sets your image, ACTORJOBS_APP and APP. Or edit them here and run `kubectl
# apply -k deploy/kubernetes`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [worker.yaml, web.yaml]
images:
  - name: actorjobs
    newName: registry.example.org/shop
    newTag: "1"
configMapGenerator:
  - name: actorjobs
    literals:
      - ACTORJOBS_APP=shop.jobs:runtime
      - APP=shop.web:app
      # The default of one OTLP export per minute is too sparse for the dashboards' rate queries.
      - OTEL_METRIC_EXPORT_INTERVAL=15000
