package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const prefix = "/watched/"

// tenant is one client. It writes, lists, keeps one watch open, and opens short watches.
type tenant struct {
	*clientv3.Client
	store, name string
	// The revisions of the last acknowledged write, and of the last event of the long watch.
	written, seen atomic.Int64
}

func (t *tenant) fail(what string, err error) {
	count(fmt.Sprintf("%s: %v", what, err), 1)
	fmt.Fprintln(os.Stderr, time.Now().UTC().Format("15:04:05.000"), t.name, what, err)
}

func start(store string, number int, endpoints []string) *tenant {
	t := &tenant{store: store, name: fmt.Sprintf("%s/%d", store, number)}
	go t.run(byHost(store, endpoints...))
	return t
}

func (t *tenant) add(endpoint string) {
	// Before its first write, the tenant may have no client.
	if t.written.Load() > 0 {
		t.SetEndpoints(append(t.Endpoints(), byHost(t.store, endpoint)...)...)
	}
}

func (t *tenant) run(endpoints []string) {
	insist := func(work func() error, failure string) {
		for err := work(); err != nil; err = work() {
			t.fail(failure, err)
			time.Sleep(time.Second)
		}
	}
	insist(func() (err error) { t.Client, err = connect(endpoints); return err }, "failed logins")
	insist(t.write, "failed writes")
	t.seen.Store(t.written.Load())
	repeat := func(pause time.Duration, work func() error, failure string) {
		for {
			if err := work(); err != nil {
				t.fail(failure, err)
			}
			time.Sleep(pause)
		}
	}
	go repeat(*pause, t.write, "failed writes")
	go repeat(time.Second, t.watch, "ended watches")
	go repeat(*reopen, t.watchBriefly, "refused watches")
	go repeat(*reopen, t.list, "failed lists")
	if *ttl > 0 {
		go repeat(time.Second, t.keepLease, "lost leases")
	}
}

// keepLease returns only when the library gives up.
func (t *tenant) keepLease() error {
	lease, err := t.Grant(context.Background(), *ttl)
	if err != nil {
		return err
	}
	renewals, err := t.KeepAlive(context.Background(), lease.ID)
	if err != nil {
		return err
	}
	for range renewals {
		count("renewals", 1)
	}
	return errors.New("the lease has ended")
}

func (t *tenant) write() error {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	put, err := t.Put(ctx, prefix+t.name, t.store)
	if err != nil {
		return err
	}
	count("writes", 1)
	if t.written.Swap(put.Header.Revision) >= put.Header.Revision {
		t.fail("lost writes", errors.New("the revision does not rise"))
	}
	return nil
}

// list reads all keys with RangeStream, like Kubernetes. The library never repeats this call.
func (t *tenant) list() error {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	written := t.written.Load()
	parts, err := t.GetStream(ctx, prefix, clientv3.WithPrefix())
	if err != nil {
		return err
	}
	list, err := clientv3.GetStreamToGetResponse(parts)
	if err != nil {
		return err
	}
	count("lists", 1)
	var newest int64
	for _, pair := range list.Kvs {
		newest = max(newest, pair.ModRevision)
	}
	if newest < written || newest != list.Header.Revision || list.Count != int64(len(list.Kvs)) {
		t.fail("wrong lists", errors.New("the list is old or incomplete"))
	}
	return nil
}

// watch returns only when the library gives up. Each revision of the store has exactly one event.
func (t *tenant) watch() error {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(context.Background()))
	defer cancel()
	next := clientv3.WithRev(t.seen.Load() + 1)
	for response := range t.Watch(ctx, prefix, clientv3.WithPrefix(), next) {
		if err := response.Err(); err != nil {
			return err
		}
		count("events", len(response.Events))
		for _, event := range response.Events {
			if t.seen.Swap(event.Kv.ModRevision)+1 != event.Kv.ModRevision {
				t.fail("missed events", errors.New("a revision is skipped or repeated"))
			}
			if string(event.Kv.Value) != t.store {
				t.fail("wrong events", errors.New("the value belongs to another store"))
			}
		}
	}
	return errors.New("the channel is closed")
}

// watchBriefly opens a new stream, and waits for one event. The library logs in for each stream.
func (t *tenant) watchBriefly() error {
	ctx, cancel := context.WithTimeout(clientv3.WithRequireLeader(context.Background()), 2*patience)
	defer cancel()
	watcher := clientv3.NewWatcher(t.Client)
	defer watcher.Close()
	response, isOpen := <-watcher.Watch(ctx, prefix+t.name, clientv3.WithRev(t.written.Load()))
	if !isOpen {
		return errors.New("no event arrives")
	}
	count("short watches", 1)
	return response.Err()
}

// settle waits until a new write has succeeded, and the long watch has seen it.
func (t *tenant) settle() {
	deadline := time.Now().Add(2 * patience)
	reaches := func(revision *atomic.Int64, wanted int64) bool {
		for revision.Load() < wanted && time.Now().Before(deadline) {
			time.Sleep(10 * time.Millisecond)
		}
		return revision.Load() >= wanted
	}
	if !reaches(&t.written, t.written.Load()+1) {
		t.fail("stuck clients", errors.New("no write succeeds"))
	} else if !reaches(&t.seen, t.written.Load()) {
		t.fail("missed events", errors.New("the watch is silent"))
	} else {
		count("watches", 1)
	}
}
