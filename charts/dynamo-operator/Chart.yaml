apiVersion: v2
name: dynamo-operator
description: Kubernetes operator for Dynamo (SOSP 2007), a highly available key-value store
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.30.0-0"
keywords:
  - dynamo
  - key-value
  - operator
maintainers:
  - name: The Dynamo for Kubernetes authors
annotations:
  artifacthub.io/license: Apache-2.0
  artifacthub.io/operator: "true"
  artifacthub.io/operatorCapabilities: Basic Install
  artifacthub.io/crds: |
    - kind: DynamoCluster
      version: v1alpha1
      name: dynamoclusters.dynamo.rs
      displayName: Dynamo cluster
      description: Storage nodes that form one ring, spread over zones
    - kind: DynamoBucket
      version: v1alpha1
      name: dynamobuckets.dynamo.rs
      displayName: Dynamo bucket
      description: A bucket's policy, such as the TTL of its values
    - kind: DynamoBackup
      version: v1alpha1
      name: dynamobackups.dynamo.rs
      displayName: Dynamo backup
      description: One-off or scheduled backups of a cluster
  artifacthub.io/crdsExamples: |
    - apiVersion: dynamo.rs/v1alpha1
      kind: DynamoCluster
      metadata:
        name: demo
      spec:
        members: 3
