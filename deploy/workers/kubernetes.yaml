# Nodes and workers of examples/thumbnails, with their journal in your PostgreSQL:
#
#   docker build -t registry.example.com/thumbnails:1 -f deploy/workers/Dockerfile .
#   docker push registry.example.com/thumbnails:1
#   kubectl create secret generic thumbnails-journal --from-literal=url=postgresql://user:password@host/database
#   kubectl apply -f deploy/workers/kubernetes.yaml
#   kubectl exec deploy/thumbnails-node -- python start_jobs.py 100
#
# Workers need no Service. A network policy must let them reach PostgreSQL and the nodes' pods; give the nodes a fixed
# port for that with --listen "*:9080". ../kubernetes.yaml has a disruption budget for nodes, and the token for Prometheus.

# How Prometheus finds the nodes, which report the pool's metrics.
apiVersion: v1
kind: Service
metadata:
  name: thumbnails-operations
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app: thumbnails-node
  ports:
    - name: operations
      port: 9180
      targetPort: operations
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: thumbnails-node
spec:
  replicas: 2
  # A new node is ready, and so owns its shards, before an old one stops. Shards then move less often.
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels:
      app: thumbnails-node
  template:
    metadata:
      labels:
        app: thumbnails-node
    spec:
      # For the slowest shutdown, including the warm-up of the next owners.
      terminationGracePeriodSeconds: 55
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
      # For the image's ACTORKIT_LOCK_DIRECTORY: a restarted container sees at once that the previous one has died.
      volumes:
        - name: locks
          emptyDir: {}
      containers:
        - name: node
          image: registry.example.com/thumbnails:1
          args: ["node", "examples.thumbnails.jobs"]
          env:
            - name: ACTORKIT_JOURNAL
              valueFrom:
                secretKeyRef:
                  name: thumbnails-journal
                  key: url
            # The host * means all IPv4 and IPv6 addresses.
            - name: ACTORKIT_OPERATIONS
              value: "*:9180"
          ports:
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
            periodSeconds: 2
            timeoutSeconds: 2
          volumeMounts:
            - name: locks
              mountPath: /var/lib/actorkit
          resources:
            requests:
              cpu: "1"
              memory: 512Mi
            limits:
              memory: 2Gi
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: thumbnails-worker
spec:
  # No "replicas", so that applying this file does not undo the work of autoscaling.yaml or of "kubectl scale".
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels:
      app: thumbnails-worker
  template:
    metadata:
      labels:
        app: thumbnails-worker
    spec:
      # --grace-s, and then time to stop the remaining steps and to leave the cluster.
      terminationGracePeriodSeconds: 90
      # The pod's pause process becomes PID 1, and reaps the programs of a killed step.
      shareProcessNamespace: true
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
      # For the image's ACTORKIT_LOCK_DIRECTORY: a restarted container sees at once that the previous one has died.
      volumes:
        - name: locks
          emptyDir: {}
      containers:
        - name: worker
          image: registry.example.com/thumbnails:1
          args: ["worker", "examples.thumbnails.jobs", "--serve", "images", "--slots", "2", "--grace-s", "60"]
          env:
            - name: ACTORKIT_JOURNAL
              valueFrom:
                secretKeyRef:
                  name: thumbnails-journal
                  key: url
            # The host * means all IPv4 and IPv6 addresses.
            - name: ACTORKIT_OPERATIONS
              value: "*:9180"
          ports:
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
          livenessProbe:
            httpGet:
              path: /health/live
              port: operations
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 6
          # Ready once the slots have imported the steps, so a broken release replaces no working worker.
          readinessProbe:
            httpGet:
              path: /health/ready
              port: operations
            periodSeconds: 2
            timeoutSeconds: 2
          volumeMounts:
            - name: locks
              mountPath: /var/lib/actorkit
          resources:
            requests:
              cpu: "2"
              memory: 512Mi
            limits:
              # For all slots together. Kubernetes may kill the whole container at this limit; see --recycle-mb.
              memory: 2Gi
