apiVersion: v2
name: quipu
description: A partitioned, replicated log server for gRPC, Kafka, RabbitMQ, SQS and HTTP clients
version: 0.2.0
appVersion: 0.2.0
# The node id is the ordinal of the pod, and ordinals that start at 1 need this version.
kubeVersion: ">=1.31.0-0"
