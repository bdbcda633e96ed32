apiVersion: v2
name: millrace
description: A permanent Millrace cluster, whose workers scale with the queue
type: application
version: 0.3.0
kubeVersion: ">=1.30.0-0"
