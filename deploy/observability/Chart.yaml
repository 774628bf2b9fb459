apiVersion: v2
name: warren-observability
description: Warren's alerts and dashboard for kube-prometheus-stack, and a collector for its logs and spans
version: 0.6.0
