# The account of Spinnaker's Jobs. Apply this file once to each cluster. The account can read every
# Secret and create roles, so let only Spinnaker create pods in its namespace.
apiVersion: v1
kind: Namespace
metadata:
  name: warren-pipeline
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: warren-deployer
  namespace: warren-pipeline
# A private registry needs this Secret. If it does not exist, images are pulled without it.
imagePullSecrets:
  - name: warren-registry
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: warren-deployer
rules:
  - apiGroups: [""]
    resources: [configmaps, limitranges, namespaces, pods, resourcequotas, secrets, serviceaccounts, services]
    verbs: &manage [get, list, watch, create, update, patch, delete]
  - apiGroups: [""]
    resources: [pods/exec, pods/log, pods/portforward]
    verbs: [get, create]
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, patch, delete]}
  # An account can grant only what it holds, and the chart grants this to Warren.
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
  - {apiGroups: [apps], resources: [statefulsets], verbs: *manage}
  - {apiGroups: [autoscaling], resources: [horizontalpodautoscalers], verbs: *manage}
  - {apiGroups: [batch], resources: [jobs], verbs: *manage}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: *manage}
  - {apiGroups: [monitoring.coreos.com], resources: [servicemonitors], verbs: *manage}
  - {apiGroups: [networking.k8s.io], resources: [ingresses, networkpolicies], verbs: *manage}
  - {apiGroups: [policy], resources: [poddisruptionbudgets], verbs: *manage}
  - {apiGroups: [rbac.authorization.k8s.io], resources: [clusterroles, clusterrolebindings], verbs: *manage}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: *manage}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: warren-deployer
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: warren-deployer
subjects:
  - kind: ServiceAccount
    name: warren-deployer
    namespace: warren-pipeline
