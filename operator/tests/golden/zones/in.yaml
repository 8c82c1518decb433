# The sample on Kubernetes nodes in three zones: one StatefulSet per zone.
apiVersion: dynamo.rs/v1alpha1
kind: DynamoCluster
metadata: {name: demo, namespace: shop}
spec:
  members: 3
  replication: {factor: 3}
  storage: {size: 1Gi}
