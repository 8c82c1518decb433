package main

import (
	"context"
	"fmt"
	"sync"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

type etcdStore struct {
	client *etcd.Client
	// The mod_revision of each key after its last `cas`. A missing key has revision 0.
	revisions sync.Map
	// The sessions that hold no lock. They are reused, so that an acquisition does not pay for a lease.
	sessions chan *concurrency.Session
}

func (s *etcdStore) lock(name string) (unlock func() error, err error) {
	var session *concurrency.Session
	select {
	case session = <-s.sessions:
	default:
		if session, err = concurrency.NewSession(s.client); err != nil {
			return nil, err
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), lockTimeout)
	defer cancel()
	mutex := concurrency.NewMutex(session, name)
	return func() error {
		defer func() { s.sessions <- session }()
		return mutex.Unlock(context.Background())
	}, mutex.Lock(ctx)
}

// putIf writes the key if it has the given mod_revision. It returns the key's mod_revision after the call.
func (s *etcdStore) putIf(ctx context.Context, key, value string, revision int64) (int64, bool, error) {
	response, err := s.client.Txn(ctx).
		If(etcd.Compare(etcd.ModRevision(key), "=", revision)).
		Then(etcd.OpPut(key, value)).
		Else(etcd.OpGet(key)).
		Commit()
	if err != nil {
		return 0, false, err
	}
	if response.Succeeded {
		return response.Header.Revision, true, nil
	}
	return modRevision((*etcd.GetResponse)(response.Responses[0].GetResponseRange())), false, nil
}

func modRevision(response *etcd.GetResponse) int64 {
	if len(response.Kvs) == 0 {
		return 0
	}
	return response.Kvs[0].ModRevision
}

// compareAndSet makes one conditional write. A conflict counts as a success.
func (s *etcdStore) compareAndSet(ctx context.Context, key, value string) error {
	last, _ := s.revisions.LoadOrStore(key, int64(0))
	revision, _, err := s.putIf(ctx, key, value, last.(int64))
	if err == nil {
		s.revisions.Store(key, revision)
	}
	return err
}

// readModifyWrite makes a linearizable read, and then conditional writes until one succeeds.
func (s *etcdStore) readModifyWrite(ctx context.Context, key, value string) error {
	response, err := s.client.Get(ctx, key)
	if err != nil {
		return err
	}
	revision, isWritten := modRevision(response), false
	for !isWritten && err == nil {
		revision, isWritten, err = s.putIf(ctx, key, value, revision)
	}
	return err
}

func (s *etcdStore) call(operation, key string, value []byte) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	switch operation {
	case "get":
		response, err := s.client.Get(ctx, key)
		if err == nil && len(response.Kvs) == 0 {
			return errMissingValue
		}
		return err
	case "put":
		_, err := s.client.Put(ctx, key, string(value))
		return err
	case "cas":
		return s.compareAndSet(ctx, key, string(value))
	case "atomic":
		return s.readModifyWrite(ctx, key, string(value))
	}
	return fmt.Errorf("unsupported operation %q", operation)
}

func connectEtcd(endpoints []string) (target, error) {
	client, err := etcd.New(etcd.Config{Endpoints: endpoints})
	store := &etcdStore{client: client, sessions: make(chan *concurrency.Session, 1<<16)}
	return target{store.call, store.lock}, err
}
