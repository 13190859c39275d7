# Three nodes of the capacity service, with their journal in a PostgreSQL that you have. First the image, in a registry that
# the cluster can read, under the name that stands below; then the journal's address, with its password, and the clients' tokens:
#
#   docker build -t registry.example.com/capacity-service:1 -f deploy/Dockerfile .
#   docker push registry.example.com/capacity-service:1
#   kubectl create secret generic capacity-journal --from-literal=url=postgresql://user:password@host/database
#   openssl rand -hex 24 > tokens.txt
#   kubectl create secret generic capacity-tokens --from-file=tokens=tokens.txt
#   kubectl apply -f deploy/kubernetes.yaml
#
# Nodes meet in the journal, and connect to each other's pods directly.
#
# Prometheus needs the operator token. Once the nodes run, store it in Prometheus' namespace, here "monitoring":
#
#   kubectl exec deploy/capacity -- actorkit journal token |
#     kubectl create secret generic actorkit-token --namespace monitoring --from-file=token=/dev/stdin
#
# docs/how-to/dashboards-and-alerts.md has the scrape configuration.

# How clients find nodes that are ready. Any of them answers any request.
apiVersion: v1
kind: Service
metadata:
  name: capacity
spec:
  selector:
    app: capacity
  ports:
    - name: http
      port: 80
      targetPort: http
---
# How Prometheus finds every node: the name resolves to the addresses of all pods.
apiVersion: v1
kind: Service
metadata:
  name: capacity-operations
spec:
  clusterIP: None
  # A node that is not ready has the metrics that say why.
  publishNotReadyAddresses: true
  selector:
    app: capacity
  ports:
    - name: operations
      port: 9180
      targetPort: operations
---
# "kubectl drain" moves one node after the other: the next one once there is another in place of the last.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: capacity
spec:
  maxUnavailable: 1
  # Nodes that are not ready, since the journal is away for instance, serve nobody: they need not stay.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app: capacity
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: capacity
spec:
  replicas: 3
  # A new node is ready, and so owns its shards, before an old one stops. Shards then move less often.
  # Terminating pods do not count towards maxSurge, so leave room for more than one extra pod.
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels:
      app: capacity
  template:
    metadata:
      labels:
        app: capacity
    spec:
      # ACTORKIT_LEAVE_DELAY_S, and then 55 s for the slowest shutdown, including the warm-up of the next owners.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
      # On different machines where there are some; never waiting for one, or a drain would wait as well.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: capacity
      # For the image's ACTORKIT_LOCK_DIRECTORY: a restarted container sees at once that the previous one has died.
      volumes:
        - name: locks
          emptyDir: {}
        - name: http-tokens
          secret:
            secretName: capacity-tokens
            # Your own application does not need it. The capacity service refuses to start without it.
            optional: true
      containers:
        - name: node
          image: registry.example.com/capacity-service:1
          command: ["actorkit"]
          # For your own application in deploy/app: ["node", "--config", "actorkit.toml"]
          args: ["demo", "node", "--http-tokens", "/run/capacity/tokens"]
          env:
            - name: ACTORKIT_JOURNAL
              valueFrom:
                secretKeyRef:
                  name: capacity-journal
                  key: url
            # So long a node that is to end serves on, until nobody sends it new requests any more.
            - name: ACTORKIT_LEAVE_DELAY_S
              value: "5"
            # The host * means all IPv4 and IPv6 addresses.
            - name: ACTORKIT_HTTP
              value: "*:8080"
            # For the probes, which need no token, and for Prometheus, which sends it.
            - name: ACTORKIT_OPERATIONS
              value: "*:9180"
          ports:
            - name: http
              containerPort: 8080
            - name: operations
              containerPort: 9180
          # Allows 10 minutes for imports and for opening the journal. The other probes begin once this one has passed.
          startupProbe:
            httpGet:
              path: /health/live
              port: operations
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          # Only the process itself counts: neither storage nor other nodes get better by a restart of this one.
          livenessProbe:
            httpGet:
              path: /health/live
              port: operations
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /health/ready
              port: operations
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 2
          volumeMounts:
            - name: locks
              mountPath: /var/lib/actorkit
            - name: http-tokens
              mountPath: /run/capacity
              readOnly: true
          resources:
            requests:
              cpu: "1"
              memory: 512Mi
            limits:
              memory: 2Gi
