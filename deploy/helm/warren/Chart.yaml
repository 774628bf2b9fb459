apiVersion: v2
name: warren
description: A message broker that RabbitMQ's AMQP 0-9-1 clients use unchanged
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.30.0-0"
keywords: [amqp, rabbitmq, message-broker]
