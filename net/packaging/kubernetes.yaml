# Three nodes, for Kubernetes 1.29 or later. Put the image where your cluster can pull it, then:
#   kubectl create secret generic quorate --from-literal=cluster-secret=... --from-literal=client-password=...
#   kubectl apply -f net/packaging/kubernetes.yaml
apiVersion: v1
kind: Service
metadata:
  name: quorate-nodes
spec:
  clusterIP: None
  # Nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app: quorate}
---
apiVersion: v1
kind: Service
metadata:
  name: quorate
spec:
  selector: {app: quorate}
  ports:
    - {name: resp, port: 7400}
    - {name: native, port: 7500}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: quorate
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: quorate}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate
spec:
  serviceName: quorate-nodes
  replicas: 3
  # After a stop of all nodes, none is ready until a majority runs.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: quorate}
  template:
    metadata:
      labels: {app: quorate}
    spec:
      # The variables of a service named quorate would be read as settings.
      enableServiceLinks: false
      # A clean stop hands over the leaderships and finishes the log.
      terminationGracePeriodSeconds: 120
      securityContext: {runAsNonRoot: true, fsGroup: 7400, fsGroupChangePolicy: OnRootMismatch}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: quorate}
      initContainers:
        # A pod that is deleted while its node is down, as in a crash loop, would take the last writes with it. Kubernetes stops
        # this sidecar after the node, and it then writes them to the volume. An OOM kill of the node's container spares it.
        - name: flush-rings
          image: quorate
          imagePullPolicy: IfNotPresent
          restartPolicy: Always
          command:
            - sh
            - -c
            # The flush fails as long as the node runs.
            - |
              trap : TERM
              sleep infinity &
              wait
              kill $!
              until quorate flush-rings "$QUORATE_NODE__DATA_DIR"/saved-*; do sleep 0.2; done
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 512Mi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
            - {name: ring, mountPath: /dev/shm}
      containers:
        - name: quorate
          image: quorate
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -c
            # quorate-0 founds the cluster only when all three pods after --join have none.
            # --insecure lets the probes reach the admin listener. The password and the secret still apply.
            - |
              domain=quorate-nodes.$NAMESPACE.svc
              exec quorate start --advertise $POD.$domain --admin 0.0.0.0:7700 --insecure \
                --join quorate-0.$domain:7600,quorate-1.$domain:7600,quorate-2.$domain:7600
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: QUORATE_NODE__CPUS, value: auto}
            - {name: QUORATE_NODE__RING_DIR, value: /dev/shm}
            # A service sends new connections to a terminating pod until every proxy has heard of it.
            - {name: QUORATE_NODE__STOP_GRACE, value: 10 s}
            - {name: QUORATE_CLUSTER__SECRET, valueFrom: {secretKeyRef: {name: quorate, key: cluster-secret}}}
            - {name: QUORATE_SECURITY__REQUIREPASS, valueFrom: {secretKeyRef: {name: quorate, key: client-password}}}
            # For `kubectl exec quorate-0 -- quorate status`.
            - {name: QUORATE_PASSWORD, valueFrom: {secretKeyRef: {name: quorate, key: client-password}}}
          resources:
            requests: {cpu: "1", memory: 1Gi}
            # A node runs up to one data thread less than its CPU limit, or else than the machine has processors.
            limits: {cpu: "3", memory: 1Gi}
          # Joining and loading saved data come before the listeners.
          startupProbe:
            httpGet: {path: /healthz, port: 7700}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /healthz, port: 7700}
            timeoutSeconds: 3
            failureThreshold: 6
          # Rolling updates and the disruption budget wait for this probe, so it must be /readyz. A load balancer that
          # checks the pods itself should use /servingz, which keeps the serving side of a partition in service.
          readinessProbe:
            httpGet: {path: /readyz, port: 7700}
            periodSeconds: 2
            timeoutSeconds: 3
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
            - {name: ring, mountPath: /dev/shm}
      volumes:
        # The last writes of a crashed container; it lasts as long as the pod. The rings take 16 MiB of the memory limit, or
        # more with a larger node.log_memory or over four threads, and a start may need twice that.
        - name: ring
          emptyDir: {medium: Memory, sizeLimit: 64Mi}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          # Four times the memory limit holds the write-ahead logs and their checkpoints.
          requests: {storage: 4Gi}
