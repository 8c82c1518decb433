# Without zones: a single StatefulSet.
apiVersion: dynamo.rs/v1alpha1
kind: DynamoCluster
metadata: {name: demo, namespace: shop, annotations: {test/k8s-nodes-without-zones: "3"}}
spec: {}
