package main

import (
	"fmt"
	"time"

	gocql "github.com/apache/cassandra-gocql-driver/v2"
)

var cassandraSchema = []string{
	"CREATE KEYSPACE IF NOT EXISTS bench WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 3}",
	"CREATE TABLE IF NOT EXISTS bench.kv (key text PRIMARY KEY, value blob) WITH compression = {'enabled': 'false'}",
}

// connectCassandra creates the table. Every node is a replica of every key, so requests need no routing.
func connectCassandra(endpoints []string) (caller, error) {
	for _, endpoint := range endpoints {
		if err := awaitCassandraPeers(endpoint, len(endpoints)-1); err != nil {
			return nil, err
		}
	}
	cluster := gocql.NewCluster(endpoints...)
	cluster.Consistency = gocql.Quorum
	cluster.NumConns = 1
	// Schema changes are slow on a cold JVM.
	cluster.Timeout = time.Minute
	// By default, every request waits for a timer, which would count as Cassandra's latency.
	cluster.WriteCoalesceWaitTime = 0
	session, err := cluster.CreateSession()
	if err != nil {
		return nil, err
	}
	for _, statement := range cassandraSchema {
		if err := session.Query(statement).Exec(); err != nil {
			return nil, err
		}
	}
	return func(operation, key string, value []byte) error {
		switch operation {
		case "get":
			var stored []byte
			return session.Query("SELECT value FROM bench.kv WHERE key = ?", key).Scan(&stored)
		case "put":
			return session.Query("UPDATE bench.kv SET value = ? WHERE key = ?", value, key).Exec()
		}
		return fmt.Errorf("unsupported operation %q", operation)
	}, nil
}

// awaitCassandraPeers waits until a node has discovered the tokens of its peers.
func awaitCassandraPeers(endpoint string, expected int) error {
	cluster := gocql.NewCluster(endpoint)
	cluster.HostFilter = gocql.WhiteListHostFilter(endpoint)
	session, err := cluster.CreateSession()
	if err != nil {
		return err
	}
	defer session.Close()
	var peers int
	for start := time.Now(); time.Since(start) < time.Minute; time.Sleep(100 * time.Millisecond) {
		if err := session.Query("SELECT count(tokens) FROM system.peers_v2").Scan(&peers); err != nil || peers == expected {
			return err
		}
	}
	return fmt.Errorf("%s has discovered %d of %d peers after a minute", endpoint, peers, expected)
}
