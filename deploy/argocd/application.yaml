# Runs Warren with Argo CD. Change the repository, the revision and the image to yours, and create the
# Secret first, as described in docs/operate/kubernetes.md.
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata:
  # Argo CD uses this as the release's name. Do not set helm.releaseName to another one, because
  # Argo CD may overwrite the label app.kubernetes.io/instance, on which the selectors depend.
  name: warren
  namespace: argocd
spec:
  # The project must allow the chart's ClusterRole and ClusterRoleBinding, or set zones.enabled=false.
  project: default
  source:
    repoURL: https://git.example.com/team/warren.git
    targetRevision: main
    path: deploy/helm/warren
    helm:
      valuesObject:
        gitOps:
          enabled: true
        replicas: 3
        image:
          repository: registry.example.com/team/warren
          tag: 0.6.0
        auth:
          existingSecret: warren-auth
  destination:
    server: https://kubernetes.default.svc
    namespace: warren
  syncPolicy:
    automated:
      prune: true
      # This restarts pods that `kubectl scale` has stopped. It runs no hooks, so add pods only in Git.
      selfHeal: true
    syncOptions:
      - CreateNamespace=true
