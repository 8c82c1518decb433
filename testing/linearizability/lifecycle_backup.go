package linearizability

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// A key pair from age-keygen that is used only in tests.
const (
	backupRecipient = "age1kl5l0danlz88tyzz7054rqq83xfwl6jul0zpa5r69z27v6ajwewqds0pg7"
	backupIdentity  = "AGE-SECRET-KEY-1M69CM7AXYQWXZANH00UYAZEARXZ29DYSWW8UZHMSNKD2G2PLVXRSQCTH5D"
)

// A backup is a complete backup. Each key in it has the content of some time during period.
type backup struct {
	path     string // DESTINATION/NUMBER
	period   interval
	logs     writeLogs // The unconditional writes to the cluster that was backed up.
	policies []policy
	keyFlags []string // The flags that a restore needs if the backup is encrypted.
}

// backUp creates a backup while the clients run. All clusters of a run share one destination. Two of
// three backups are encrypted.
func (l *lifecycle) backUp() {
	l.data.writeExpiringKeys(24 * time.Hour)
	l.leases.awaitGarbageCollection()
	destination := filepath.Join(l.dir, "backups")
	command := []string{"backup", "create", destination, "--concurrency", "32"}
	var keyFlags []string
	if l.random.IntN(3) > 0 {
		identityFile := filepath.Join(l.dir, "backup-identity")
		l.must(os.WriteFile(identityFile, []byte(backupIdentity), 0o600))
		command = append(command, "--encrypt-to", backupRecipient)
		keyFlags = []string{"--identity-file", identityFile}
	}
	// A backup is incomplete if a member responds too slowly.
	l.await("a backup is complete", func() error {
		var summary struct {
			Number   int
			Complete bool
		}
		start := now()
		stdout := l.ctl(command...)
		period := interval{start, now()}
		l.must(json.Unmarshal([]byte(stdout), &summary))
		if !summary.Complete {
			return fmt.Errorf("its summary is %s", stdout)
		}
		path := fmt.Sprint(destination, "/", summary.Number)
		l.backup = backup{path, period, l.data.logs, l.policies(l.nodes[0]), keyFlags}
		return nil
	})
}

// restoreBackup runs `dynamoctl backup restore` for the latest backup.
func (l *lifecycle) restoreBackup(flags ...string) {
	l.ctl(slices.Concat([]string{"backup", "restore", l.backup.path}, l.backup.keyFlags, flags)...)
}

// restoreCluster replaces the cluster with a new cluster, restores the latest backup, and moves the
// clients there. The writes since the backup are lost, but their fencing tokens must not be issued again.
func (l *lifecycle) restoreCluster() {
	l.leases.acquireAndRelease()
	l.data.stop()
	l.registers.stop()
	l.destroy()
	l.release = l.current
	l.bootstrap(pick(l.random, []int{8, 16, 32}))
	l.restoreBackup()
	l.awaitHealthy()
	for _, n := range l.nodes {
		l.await(n.name+" has the policies of the backup", func() error {
			if policies := l.policies(n); !slices.Equal(policies, l.backup.policies) {
				return fmt.Errorf("it has %v, want %v", policies, l.backup.policies)
			}
			return nil
		})
	}

	l.data.continueFrom(l.backup.logs, l.backup.period)
	for _, key := range slices.Sorted(maps.Keys(l.registers.history.byKey())) {
		value := l.readRestored(key)
		l.registers.record(newSnapshot(l.registers.history, key, value, l.backup.period))
		l.registers.record(operation{method: restore, key: key, value: value, start: now(), end: now(), outcome: written})
	}
	l.startClients()
}

// readRestored returns a register's value with an ordinary get. A linearizable get would write the value back
// under a new ballot, and so repair the state that the first conditional write must cope with.
func (l *lifecycle) readRestored(key string) (value string) {
	l.await("a get succeeds", func() error {
		reply, err := send(waitTimeout, l.nodes[0].ip, "GET", key+"?r=all", "")
		if outcome, description := classify(get, reply, err); outcome != observed {
			return fmt.Errorf("the get of %s returned %s", key, description)
		}
		if reply.status != http.StatusNotFound {
			value = reply.body
		}
		return nil
	})
	return value
}

// restoreIntoNewBuckets restores each bucket of the unconditional clients under a new name.
func (l *lifecycle) restoreIntoNewBuckets() {
	suffix := fmt.Sprint("-restore-", uniqueID())
	for _, rule := range conflictRules {
		l.restoreBackup("--only", dataBucket(rule), "--into", dataBucket(rule)+suffix)
	}
	l.data.verifyCopy(suffix, l.backup.logs, l.backup.period)
}

// restoreDeletedKeys deletes half of the registers, and restores their buckets in place. The restore must create
// the absent keys with new fencing tokens, and leave the others unchanged. The conditional clients pause, because
// they identify an ETag by its value, and a restored value has a new ETag.
func (l *lifecycle) restoreDeletedKeys() {
	w := l.registers
	w.stop()
	var absentKeys []string
	for index := range keyCount {
		if index%4 < 2 {
			w.delete(keyName(index))
		}
		if w.read(keyName(index)).value == "" {
			absentKeys = append(absentKeys, keyName(index))
		}
	}
	start := now()
	for _, bucket := range []string{"default", "lww"} {
		// The deleted keys can be absent from the backup too. The checks below then confirm that.
		flags := []string{"--timeout", "60s", "backup", "restore", l.backup.path, "--only", bucket}
		_, err := l.nodes[0].ctl(append(flags, l.backup.keyFlags...)...)
		if err != nil && !strings.Contains(err.Error(), "so nothing was restored") {
			l.must(err)
		}
	}
	end := now()
	for _, key := range absentKeys {
		value := w.read(key).value
		// A client's create that timed out can take effect before the restore reaches the key.
		isLateCreate := slices.ContainsFunc(w.history, func(op operation) bool {
			return op.method == create && op.outcome == unknown && op.key == key && op.value == value
		})
		if !isLateCreate {
			w.record(newSnapshot(w.history, key, value, l.backup.period))
		}
		if value != "" {
			// The get has returned the token of this write, and the check requires that token to be new.
			w.record(operation{method: create, key: key, value: value, start: start, end: end, outcome: unknown})
		}
	}
	w.readAllKeys()
	w.start()
}
