# Three pods that run the drop-in image as RabbitMQ's cluster operator does, with its paths, variables,
# probes and stop hook. rabbitmq_operator.py fills in the image and creates the Secret.
apiVersion: v1
kind: ConfigMap
metadata: {name: mq}
data:
  enabled_plugins: "[rabbitmq_peer_discovery_k8s,rabbitmq_prometheus,rabbitmq_management]."
  defaults.conf: |
    queue_master_locator = min-masters
    disk_free_limit.absolute = 2GB
    cluster_partition_handling = pause_minority
    cluster_formation.peer_discovery_backend = rabbit_peer_discovery_k8s
    cluster_formation.k8s.host = kubernetes.default
    cluster_formation.k8s.address_type = hostname
    cluster_formation.target_cluster_size_hint = 3
    cluster_name = mq
    auth_mechanisms.1 = PLAIN
    auth_mechanisms.2 = AMQPLAIN
  user.conf: |
    total_memory_available_override_value = 1717986919
---
apiVersion: v1
kind: Service
metadata: {name: mq-nodes}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: mq}
  ports:
    - {name: epmd, port: 4369}
    - {name: cluster-rpc, port: 25672}
---
apiVersion: v1
kind: Service
metadata: {name: mq}
spec:
  selector: {app: mq}
  ports:
    - {name: amqp, port: 5672}
    - {name: management, port: 15672}
    - {name: prometheus, port: 15692}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: mq-server}
spec:
  replicas: 3
  serviceName: mq-nodes
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: mq}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
  template:
    metadata:
      labels: {app: mq}
    spec:
      terminationGracePeriodSeconds: 604800
      securityContext: {runAsUser: 999, fsGroup: 0}
      volumes:
        - {name: home, emptyDir: {}}
        - {name: plugins, emptyDir: {}}
        - {name: config, configMap: {name: mq}}
        - {name: secret, secret: {secretName: mq}}
      initContainers:
        - name: setup
          image: $image
          securityContext: &restricted
            runAsNonRoot: true
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          command:
            - sh
            - -ec
            - |
              cd /var/lib/rabbitmq
              cp /tmp/secret/cookie .erlang.cookie
              cp /tmp/config/enabled_plugins /operator/
              sed 's/^default_//' /tmp/secret/user.conf > .rabbitmqadmin.conf
              chmod 600 .erlang.cookie .rabbitmqadmin.conf
          volumeMounts:
            - {name: home, mountPath: /var/lib/rabbitmq}
            - {name: data, mountPath: /var/lib/rabbitmq/mnesia}
            - {name: plugins, mountPath: /operator}
            - {name: config, mountPath: /tmp/config}
            - {name: secret, mountPath: /tmp/secret}
      containers:
        - name: rabbitmq
          image: $image
          securityContext: *restricted
          resources:
            limits: {memory: 2Gi}
          env:
            - {name: MY_POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: MY_POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: K8S_SERVICE_NAME, value: mq-nodes}
            - {name: K8S_HOSTNAME_SUFFIX, value: ".$(K8S_SERVICE_NAME).$(MY_POD_NAMESPACE)"}
            - {name: RABBITMQ_NODENAME, value: "rabbit@$(MY_POD_NAME)$(K8S_HOSTNAME_SUFFIX)"}
            - {name: RABBITMQ_USE_LONGNAME, value: "true"}
            - {name: RABBITMQ_ENABLED_PLUGINS_FILE, value: /operator/enabled_plugins}
          volumeMounts:
            - {name: home, mountPath: /var/lib/rabbitmq}
            - {name: data, mountPath: /var/lib/rabbitmq/mnesia}
            - {name: plugins, mountPath: /operator}
            - {name: config, subPath: defaults.conf, mountPath: /etc/rabbitmq/conf.d/10-operatorDefaults.conf}
            - {name: secret, subPath: user.conf, mountPath: /etc/rabbitmq/conf.d/11-default_user.conf}
            - {name: config, subPath: user.conf, mountPath: /etc/rabbitmq/conf.d/90-userDefinedConfiguration.conf}
          startupProbe:
            httpGet: {port: 15672, path: /api/health/checks/reached-target-cluster-size}
            timeoutSeconds: 5
            failureThreshold: 30
          readinessProbe:
            tcpSocket: {port: 5672}
            timeoutSeconds: 5
          lifecycle:
            preStop:
              exec:
                # Kubernetes ignores the result of a hook, so this one also leaves a file on success.
                command:
                  - /bin/bash
                  - -ec
                  - |
                    rabbitmq-upgrade await_online_quorum_plus_one -t 604800
                    rabbitmq-upgrade await_online_synchronized_mirror -t 604800
                    rabbitmq-upgrade drain -t 604800
                    touch /var/lib/rabbitmq/mnesia/hook-succeeded
