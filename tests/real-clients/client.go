// Does one task with etcd's client for Go. `tests/tests/long/real/clients/tasks.rs` describes the tasks,
// the variables and the output. Build this file in `benches/peers`, whose module has the versions.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
)

var (
	background = context.Background()
	endpoints  = strings.Split(os.Getenv("ENDPOINTS"), ",")
	// The number of streams that the client has opened for renewals.
	renewalStreams atomic.Int64
)

var tasks = map[string]func(client *clientv3.Client, argument string){
	"watch":           watch,
	"lease":           lease,
	"lock":            lock,
	"read":            read,
	"weak-txn":        weakTxn,
	"history":         history,
	"keep-alive-once": keepAliveOnce,
	"calls":           calls,
}

func must[T any](value T, err error) T {
	if err != nil {
		fail(err)
	}
	return value
}

func fail(err error) {
	fmt.Println("error:", err)
	os.Exit(1)
}

// ready adds the other endpoints only now, so that the open streams are at the first member.
func ready(client *clientv3.Client) {
	client.SetEndpoints(endpoints...)
	fmt.Println("ready")
}

// duringFault waits for the fault, and then runs a call with this deadline.
func duringFault(client *clientv3.Client, limit time.Duration, call func(context.Context)) {
	ready(client)
	must(bufio.NewReader(os.Stdin).ReadString('\n'))
	ctx, cancel := context.WithTimeout(background, limit)
	defer cancel()
	call(ctx)
	fmt.Println("answered")
}

func watch(client *clientv3.Client, key string) {
	responses := client.Watch(background, key, clientv3.WithCreatedNotify())
	<-responses
	ready(client)
	for response := range responses {
		for _, event := range must(response.Events, response.Err()) {
			fmt.Println("event", event.Kv.ModRevision)
		}
	}
	fail(errors.New("the watch has ended"))
}

func lease(client *clientv3.Client, seconds string) {
	granted := must(client.Grant(background, must(strconv.ParseInt(seconds, 10, 64))))
	renewals := must(client.KeepAlive(background, granted.ID))
	<-renewals
	ready(client)
	for range renewals {
		fmt.Println("renewed")
	}
	fail(errors.New("the renewals have ended"))
}

func lock(client *clientv3.Client, name string) {
	granted := must(client.Grant(background, 300))
	ready(client)
	request := &v3lockpb.LockRequest{Name: []byte(name), Lease: int64(granted.ID)}
	must(v3lockpb.NewLockClient(client.ActiveConnection()).Lock(background, request))
	fmt.Println("answered")
}

func read(client *clientv3.Client, key string) {
	duringFault(client, time.Minute, func(ctx context.Context) { must(client.Get(ctx, key)) })
}

func weakTxn(client *clientv3.Client, key string) {
	duringFault(client, 5*time.Second, func(ctx context.Context) {
		get := clientv3.OpGet(key, clientv3.WithSerializable())
		must(client.Txn(ctx).Then(get, get).Commit())
	})
}

func history(client *clientv3.Client, key string) {
	duringFault(client, 5*time.Second, func(ctx context.Context) {
		response := <-client.Watch(ctx, key, clientv3.WithRev(1))
		if len(must(response.Events, response.Err())) == 0 {
			fail(errors.New("no event within 5 s"))
		}
	})
}

// keepAliveOnce makes several calls, because a race decides whether a refused call gives up.
func keepAliveOnce(client *clientv3.Client, _ string) {
	const callers, attemptsPerSecondMax = 20, 8.0 / 5
	granted := must(client.Grant(background, 300))
	duringFault(client, time.Minute, func(ctx context.Context) {
		began := time.Now()
		var all sync.WaitGroup
		for range callers {
			all.Go(func() {
				_, err := client.KeepAliveOnce(ctx, granted.ID)
				isAsInEtcd := errors.Is(err, rpctypes.ErrNoLeader) || errors.Is(err, rpctypes.ErrTimeout)
				if isAsInEtcd && len(endpoints) == 1 {
					fmt.Println("error:", err)
				} else if err != nil {
					fail(err)
				}
			})
		}
		all.Wait()
		seconds := max(time.Since(began).Seconds(), 5)
		attempts := float64(renewalStreams.Load()) / callers
		if attempts > seconds*attemptsPerSecondMax {
			fail(fmt.Errorf("%.0f attempts of each call in %.0f s", attempts, seconds))
		}
	})
}

func calls(client *clientv3.Client, key string) {
	login, password := os.Getenv("LOGIN"), os.Getenv("PASSWORD")
	kinds := map[string]func(context.Context) (any, error){
		"Get":          func(ctx context.Context) (any, error) { return client.Get(ctx, key) },
		"Put":          func(ctx context.Context) (any, error) { return client.Put(ctx, key, "") },
		"MemberList":   func(ctx context.Context) (any, error) { return client.MemberList(ctx) },
		"Authenticate": func(ctx context.Context) (any, error) { return client.Authenticate(ctx, login, password) },
	}
	ready(client)
	for range time.Tick(50 * time.Millisecond) {
		for name, call := range kinds {
			ctx, cancel := context.WithTimeout(background, 2*time.Second)
			if _, err := call(ctx); err != nil {
				fmt.Printf("error: %s: %v\n", name, err)
			} else {
				fmt.Println("answered")
			}
			cancel()
		}
	}
}

func countRenewals(
	ctx context.Context, description *grpc.StreamDesc, connection *grpc.ClientConn, method string,
	open grpc.Streamer, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if description.StreamName == "LeaseKeepAlive" {
		renewalStreams.Add(1)
	}
	return open(ctx, description, connection, method, options...)
}

func main() {
	files := transport.TLSInfo{
		TrustedCAFile: os.Getenv("CACERT"), CertFile: os.Getenv("CERT"), KeyFile: os.Getenv("KEY"),
	}
	client := must(clientv3.New(clientv3.Config{
		Endpoints:   endpoints[:1],
		TLS:         must(files.ClientConfig()),
		Username:    os.Getenv("LOGIN"),
		Password:    os.Getenv("PASSWORD"),
		DialOptions: []grpc.DialOption{grpc.WithChainStreamInterceptor(countRenewals)},
	}))
	tasks[os.Args[1]](client, os.Args[2])
}
