# Scales the workers of kubernetes.yaml from 0 to 20 with KEDA. Prometheus must scrape the nodes in the job "actorkit".
# Set serverAddress, and then:
#
#   kubectl apply -f deploy/workers/autoscaling.yaml
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: thumbnails-worker
spec:
  scaleTargetRef:
    name: thumbnails-worker
  # Nodes report the backlog, so the first step starts a worker. Use 1 if steps cannot wait for that.
  minReplicaCount: 0
  maxReplicaCount: 20
  pollingInterval: 15
  # The last worker stops when the pool has had no step for this many seconds.
  cooldownPeriod: 300
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus.monitoring.svc.cluster.local:9090
        # The slots that the pool could use. Running steps count, or an empty queue would stop busy workers.
        # last_over_time covers a move of the pool to another node. An idle pool may have no metrics, which counts as 0.
        query: >-
          max(last_over_time(actorkit_pool_backlog{job="actorkit", pool="images"}[1m])
          + last_over_time(actorkit_pool_running{job="actorkit", pool="images"}[1m]))
          or 0 * max(actorkit_sharding_shards{job="actorkit", phase="owned"} > 0)
        # The --slots of one worker. Raise it for short steps, where a queue for each worker is acceptable.
        threshold: "2"
        activationThreshold: "0"
        # While no node reports, the query has no result. KEDA then reports an error instead of assuming 0.
        ignoreNullValues: "false"
