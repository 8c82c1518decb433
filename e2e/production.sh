# shellcheck shell=bash
# shellcheck disable=SC2016,SC2034 # sed scripts contain `$`, and e2e/quickstart reads the variables.
# Sourced by e2e/quickstart: deploys the production guide's manifests on kind, and runs the `sh` blocks of the
# administrator's guides against that cluster.

PRODUCTION=docs/production.md
PRODUCTION_TESTS=(production_manifest_deploys application_has_only_its_grants client_certificate_works_outside
    backup_job_runs monitoring_commands_work bad_change_is_diagnosed_and_reverted lost_node_commands_are_accepted
    changes_keep_the_data lost_disk_is_rebuilt cluster_stops_and_is_deleted)

# Replaces the names and sizes that kind lacks. Its three workers share the machine's cores, and there is no S3.
adapt_to_kind() {
    sed -E 's/eu-west-1([abc])/zone-\1/g; s/demo-([abc])-0/demo-zone-\1-0/g; s/members: 6/members: 3/
        s/storageClassName: ssd/storageClassName: standard/; s/(cpu"?: ?)([12])/\1"\20m"/
        s|to: s3://acme/demo|to: claim://backups/demo|; /credentials: s3-keys/d
        s|image: registry.example.com/cart:1|image: dynamoctl:dev\n        args: [watch, alice, --bucket, sessions]|'
}

# run_adapted FILE HEADING [SED_SCRIPT]: runs the `sh` blocks below a heading, in the temporary directory.
run_adapted() {
    local commands
    commands=$(code_blocks "$1" "$2" sh | adapt_to_kind | sed -E "${3:-}")
    run_commands "cd $WORK
$commands"
}

# save_manifest HEADING FILE: saves the `yaml` blocks below a heading of the production guide.
save_manifest() { code_blocks "$PRODUCTION" "$1" yaml | adapt_to_kind >"$WORK/$2"; }

# Waits until the operator has acted on the latest change, and checks that the application's key is intact.
expect_ready_with_data() {
    run_commands "kubectl wait --for=condition=Ready dync/demo --timeout=10m
dynamoctl --cluster demo get alice --bucket sessions --raw && echo"
    expect '^signed-in$'
}

production_manifest_deploys() {
    UNINSTALL="kubectl delete namespace shop front --ignore-not-found --timeout=5m
helm uninstall dynamo-operator --ignore-not-found --namespace dynamo-system --wait"
    run_group scripts/kube-up "$CLUSTER"
    PATH=$BIN_DIR:$PATH
    save_manifest "1. Create the cluster" demo.yaml
    run_adapted "$PRODUCTION" "1. Create the cluster"
    # The other guides omit the namespace.
    cp "$KUBECONFIG" "$WORK/kubeconfig"
    KUBECONFIG=$WORK/kubeconfig
    save_manifest "3. Add a NetworkPolicy" policy.yaml
    run_commands "kubectl config set-context --current --namespace shop
kubectl apply -f $WORK/policy.yaml
kubectl wait --for=condition=ZonesSufficient dync/demo --timeout=1m
kubectl wait --for=condition=Ready dynamobucket --all --timeout=5m"
}

application_has_only_its_grants() {
    local application='kubectl -n front exec deployment/cart -- dynamoctl'
    run_adapted "$PRODUCTION" "2. Connect an application"
    save_manifest "2. Connect an application" cart.yaml
    run_commands "kubectl -n front apply -f $WORK/cart.yaml
kubectl -n front rollout status deployment/cart --timeout=3m
$application set alice signed-in --bucket sessions"
    expect_failure NOT_GRANTED "$application set alice paid --bucket invoices"
    expect_ready_with_data
}

client_certificate_works_outside() {
    run_commands "kubectl patch dync demo --type json \
  -p '[{\"op\":\"add\",\"path\":\"/spec/security/grants/-\",\"value\":{\"certificate\":\"billing\",\"read\":[\"*\"]}}]'"
    run_adapted docs/security.md "Grant permissions"
    run_adapted docs/security.md "Authenticate a client outside Kubernetes"
    run_commands "dynamoctl --cluster demo --credentials $WORK/billing get alice --bucket sessions --raw && echo"
    expect '^signed-in$'
}

backup_job_runs() {
    run_commands "kubectl create -f - <<<'apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: backups}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}'"
    run_adapted docs/backup.md "On Kubernetes"
    run_commands "kubectl wait --for=condition=Complete job/nightly-now --timeout=5m"
}

monitoring_commands_work() {
    run_adapted docs/monitoring.md "Connect with dynamoctl"
    expect '^every key can be read and written now'
    run_adapted docs/monitoring.md "Web UI" 's|$| \&\ntrap "kill $!" EXIT\
curl --fail --silent --retry 20 --retry-connrefused --retry-delay 1 localhost:9700/|'
    expect '<title>'
}

bad_change_is_diagnosed_and_reverted() {
    local crashed="kubectl get pods --output 'jsonpath={.items[?(@.status.containerStatuses[0].restartCount>0)].metadata.name}' \
        --selector app.kubernetes.io/component=node"
    cp "$WORK/demo.yaml" "$WORK/previous.yaml"
    # The image has no node, so the first restarted pod crashes.
    run_commands "sed 's/^  members:/  image: dynamoctl:dev\n&/' $WORK/demo.yaml | kubectl apply -f -"
    run_step "\$ $crashed # repeat until a pod has crashed" 'demo-zone-...'
    run_adapted docs/recovery.md "A member is down" "s/demo-zone-b-0/$(<"$WORK/output")/"
    run_adapted docs/operator.md "Revert a bad change"
    expect_ready_with_data
}

# Later tests need all Kubernetes nodes, so the API server only validates these commands.
lost_node_commands_are_accepted() {
    run_adapted docs/recovery.md "A Kubernetes node is lost" "s/worker-1.*/& --dry-run=server/; s/worker-1/$CLUSTER-worker/"
    expect 'deleted \(server dry run\)'
    expect ' tainted$'
}

changes_keep_the_data() {
    run_adapted docs/operator.md "Restart all pods"
    expect_ready_with_data
    run_adapted docs/operator.md "Change CPU and memory"
    run_adapted docs/operator.md "Change a node setting"
    expect_ready_with_data
    # Each zone has only one worker.
    run_commands "kubectl patch dync demo --type merge -p '{\"spec\":{\"placement\":{\"hostAntiAffinity\":\"Preferred\"}}}'"
    run_adapted docs/operator.md "Add or remove members"
    expect_ready_with_data
    run_adapted docs/operator.md "Evacuate a pod" '/cordon/d; $a kubectl wait --for=delete pvc/data-demo-zone-b-0 --timeout=10m'
    expect_ready_with_data
}

lost_disk_is_rebuilt() {
    run_adapted docs/recovery.md "A disk is lost" '$a kubectl wait --for=condition=Ready=false dync/demo --timeout=2m'
    expect_ready_with_data
}

cluster_stops_and_is_deleted() {
    run_adapted docs/upgrade.md "Upgrade with a full stop" '/ -w /d; s|registry.example.com/dynamo/dynamo-node:0.2.0|dynamo-node:dev|'
    expect_ready_with_data
    # kind's StorageClass cannot expand volumes.
    run_adapted docs/operator.md "Expand volumes"
    run_commands "kubectl wait --for=jsonpath='{.status.conditions[?(@.type==\"Stalled\")].reason}=VolumeNotChanged' dync/demo --timeout=2m"
    run_adapted docs/operator.md "Stop a cluster"
    run_commands "kubectl wait pod --for=delete --timeout=5m -l app.kubernetes.io/component=node"
    run_adapted docs/operator.md "Delete a cluster"
    run_commands "kubectl get dync,pvc --output name"
    [[ $(grep -c / "$WORK/output") == 1 ]] || die "only the PVC of the backups should remain"
    remove_installation
}
