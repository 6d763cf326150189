// Keeps clients of etcd's Go library busy in several stores, and counts what goes wrong for them.
// `cargo xtask prove real` runs this program while it disturbs the cluster.
//
// The arguments are the endpoints. No other program may write to the stores. The program answers
// each line of its input with one line of JSON, and ends with its input:
//
//	report    waits until every watch has all events, and prints the counts since the last report
//	add URL   gives the clients one more endpoint, and starts clients that use only this one
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"net"
	"os"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

// The time after which a request has failed, or an event is missing.
const patience = 30 * time.Second

var (
	stores  = flag.String("stores", "default", "the names of the stores, with commas between them")
	domain  = flag.String("domain", "stores.example", "the DNS domain of the stores")
	clients = flag.Int("clients", 6, "the number of clients of each store")
	user    = flag.String("user", "", "NAME:PASSWORD of a user that every store has")
	cacert  = flag.String("cacert", "", "the authority of the servers' certificates")
	cert    = flag.String("cert", "", "the certificate of the clients")
	key     = flag.String("key", "", "the key of this certificate")
	pause   = flag.Duration("pause", 200*time.Millisecond, "the time between a client's writes")
	reopen  = flag.Duration("reopen", time.Second, "the time between a client's short watches")
	pinned  = flag.Bool("pinned", true, "whether each member has a client that uses no other member")
	ttl     = flag.Int64("lease", 0, "the seconds of a lease that each client keeps; 0 for none")
)

// tally counts what has happened since the last report.
var tally = struct {
	sync.Mutex
	counts map[string]int
}{counts: map[string]int{}}

func count(what string, times int) {
	tally.Lock()
	defer tally.Unlock()
	tally.counts[what] += times
}

func must(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// resolve replaces the DNS entry of the stores' domain: all its names lead to this machine.
func resolve(ctx context.Context, address string) (net.Conn, error) {
	port := address[strings.LastIndex(address, ":"):]
	return (&net.Dialer{}).DialContext(ctx, "tcp", "127.0.0.1"+port)
}

// byHost returns the endpoints with the host name of a store.
func byHost(store string, endpoints ...string) (named []string) {
	if store == "default" {
		return endpoints
	}
	for _, endpoint := range endpoints {
		named = append(named, strings.Replace(endpoint, "127.0.0.1", store+"."+*domain, 1))
	}
	return named
}

func connect(endpoints []string) (*clientv3.Client, error) {
	// The clients connect again at once, so that they meet a member in its first moments.
	soon := backoff.Config{BaseDelay: *pause, Multiplier: 1, Jitter: 0.5, MaxDelay: *pause}
	config := clientv3.Config{
		Endpoints:   endpoints,
		DialTimeout: patience,
		Logger:      zap.NewNop(),
		DialOptions: []grpc.DialOption{
			grpc.WithContextDialer(resolve),
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: soon, MinConnectTimeout: patience}),
		},
	}
	config.Username, config.Password, _ = strings.Cut(*user, ":")
	if *cacert != "" {
		files := transport.TLSInfo{TrustedCAFile: *cacert, CertFile: *cert, KeyFile: *key}
		var err error
		config.TLS, err = files.ClientConfig()
		must(err)
	}
	return clientv3.New(config)
}

func report(tenants []*tenant) map[string]int {
	var all sync.WaitGroup
	for _, tenant := range tenants {
		all.Go(tenant.settle)
	}
	all.Wait()
	tally.Lock()
	defer tally.Unlock()
	counts := tally.counts
	tally.counts = map[string]int{}
	return counts
}

func main() {
	flag.Parse()
	endpoints := flag.Args()
	var tenants []*tenant
	for store := range strings.SplitSeq(*stores, ",") {
		for i := range *clients {
			// Each member has one client that uses no other member. Further clients use them all.
			own := endpoints
			if *pinned && i < len(endpoints) {
				own = endpoints[i : i+1]
			}
			tenants = append(tenants, start(store, len(tenants), own))
		}
	}
	answers := json.NewEncoder(os.Stdout)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		if endpoint, ok := strings.CutPrefix(lines.Text(), "add "); ok {
			for _, tenant := range tenants {
				tenant.add(endpoint)
			}
			for store := range strings.SplitSeq(*stores, ",") {
				tenants = append(tenants, start(store, len(tenants), []string{endpoint}))
			}
			must(answers.Encode(struct{}{}))
		} else if lines.Text() == "report" {
			must(answers.Encode(report(tenants)))
		} else {
			must(fmt.Errorf("unknown command %q", lines.Text()))
		}
	}
}
