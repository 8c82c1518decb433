# Rewrites the images of the members' pods on admission, like the webhooks that redirect images to a mirror or pin
# them to a digest. The new name refers to the same image.
apiVersion: admissionregistration.k8s.io/v1beta1
kind: MutatingAdmissionPolicy
metadata: {name: rewrite-images}
spec:
  failurePolicy: Fail
  reinvocationPolicy: Never
  matchConstraints:
    objectSelector: {matchLabels: {app.kubernetes.io/name: dynamo, app.kubernetes.io/component: node}}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
  matchConditions:
    - {name: has-no-registry, expression: "!object.spec.containers[0].image.contains('/')"}
    # The operator of 32d10815 records a rewritten image as the cluster's own, which restarts the members once.
    - {name: is-not-released, expression: "!object.spec.containers[0].image.endsWith(':released')"}
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          [JSONPatch{op: "replace", path: "/spec/containers/0/image",
                     value: "docker.io/library/" + object.spec.containers[0].image}]
---
apiVersion: admissionregistration.k8s.io/v1beta1
kind: MutatingAdmissionPolicyBinding
metadata: {name: rewrite-images}
spec: {policyName: rewrite-images}
