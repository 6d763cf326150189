// Measures what clients of etcd's Go library notice of a fault (`cargo xtask bench --only sick`).
//
// The arguments are the endpoints. The program measures the healthy cluster, and prints "ready".
// The next line of its input marks the start of the fault. After -duration, the program prints a
// `result` as JSON.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/metadata"
)

const (
	clients = 30
	// The time between two calls of a client. A call starts also if earlier calls have no answer.
	period = 100 * time.Millisecond
	// The time after which a call has failed, or a watch is silent.
	patience     = 5 * time.Second
	warmUp       = time.Second
	healthyTime  = 5 * time.Second
	leaseSeconds = 15
)

var (
	stores   = flag.String("stores", "default", "the names of the stores, with commas between them")
	duration = flag.Duration("duration", 20*time.Second, "the duration of the fault")
	value    = strings.Repeat("v", 256)
)

func must(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// tenant is one client. It writes, reads and watches its own key, and keeps a lease.
type tenant struct {
	*clientv3.Client
	key   string
	lease clientv3.LeaseID

	sync.Mutex
	history
}

func connect(store string, number int) *tenant {
	inStore := func(ctx context.Context) context.Context {
		return metadata.AppendToOutgoingContext(ctx, "conclave-store", store)
	}
	unary := func(ctx context.Context, method string, request, reply any, on *grpc.ClientConn,
		invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		return invoke(inStore(ctx), method, request, reply, on, options...)
	}
	stream := func(ctx context.Context, kind *grpc.StreamDesc, on *grpc.ClientConn, method string,
		open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
		return open(inStore(ctx), kind, on, method, options...)
	}
	// With the default pauses, the length of a node's absence would decide when clients meet it.
	soon := backoff.DefaultConfig
	soon.MaxDelay = time.Second
	client, err := clientv3.New(clientv3.Config{
		Endpoints: flag.Args(),
		Logger:    zap.NewNop(),
		DialOptions: []grpc.DialOption{
			grpc.WithChainUnaryInterceptor(unary),
			grpc.WithChainStreamInterceptor(stream),
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: soon, MinConnectTimeout: patience}),
		},
	})
	must(err)
	t := &tenant{Client: client, key: fmt.Sprint("/sick/", number)}
	t.events = map[int64]time.Time{}
	return t
}

func (t *tenant) record(change func()) {
	t.Lock()
	defer t.Unlock()
	change()
}

// load starts puts and gets in turn until `running` ends, and then waits for their answers.
func (t *tenant) load(running context.Context) {
	var calls sync.WaitGroup
	ticks := time.Tick(period)
	for turn := 0; running.Err() == nil; turn++ {
		calls.Go(func() { t.call(turn%2 == 0) })
		<-ticks
	}
	calls.Wait()
}

func (t *tenant) call(isPut bool) {
	made := call{began: time.Now()}
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	if !isPut {
		_, made.err = t.Get(ctx, t.key)
	} else if put, err := t.Put(ctx, t.key, value); err != nil {
		made.err = err
	} else {
		made.revision = put.Header.Revision
	}
	made.took = time.Since(made.began)
	t.record(func() { t.calls = append(t.calls, made) })
}

// watch opens a new watch whenever the library gives one up.
func (t *tenant) watch() {
	for next := int64(1); ; time.Sleep(period) {
		for response := range t.Watch(context.Background(), t.key, clientv3.WithRev(next)) {
			for _, event := range response.Events {
				t.record(func() { t.events[event.Kv.ModRevision] = time.Now() })
				next = event.Kv.ModRevision + 1
			}
		}
	}
}

func (t *tenant) grantLease() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	lease, err := t.Grant(ctx, leaseSeconds)
	must(err)
	t.lease = lease.ID
}

func (t *tenant) keepLease() {
	renewals, err := t.KeepAlive(context.Background(), t.lease)
	must(err)
	for range renewals {
	}
	t.record(func() { t.hasLostLease = true })
}

func main() {
	flag.Parse()
	names := strings.Split(*stores, ",")
	running, stop := context.WithCancel(context.Background())
	var tenants []*tenant
	var loads sync.WaitGroup
	for number := range clients {
		t := connect(names[number%len(names)], number)
		// The load does not wait for answers, so on a busy machine it could keep a grant out.
		t.grantLease()
		tenants = append(tenants, t)
	}
	for _, t := range tenants {
		loads.Go(func() { t.load(running) })
		// Streams spread over the nodes only after the client has connected to all of them.
		time.AfterFunc(warmUp/2, t.watch)
		time.AfterFunc(warmUp/2, t.keepLease)
		time.Sleep(period / clients)
	}
	time.Sleep(warmUp)
	healthy := span{time.Now(), healthyTime}
	// The last healthy calls get a moment to end before the fault.
	time.Sleep(healthyTime + 2*period)
	fmt.Println("ready")
	_, err := bufio.NewReader(os.Stdin).ReadString('\n')
	must(err)
	sick := span{time.Now(), *duration}
	time.Sleep(*duration)
	stop()
	loads.Wait()
	var histories []history
	for _, t := range tenants {
		// The lock stays, so that the history no longer changes.
		t.Lock()
		histories = append(histories, t.history)
	}
	must(json.NewEncoder(os.Stdout).Encode(judge(histories, healthy, sick, time.Now())))
}
