package coordinator

import (
	"net"
	"os"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/millrace/millrace/internal/cluster/gossip"
)

// Go reads the proxy variables once per process, so t.Setenv might come too late.
func init() { os.Setenv("HTTPS_PROXY", "http://127.0.0.1:1") }

func TestDialPeer_IgnoresHTTPSProxy(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	healthpb.RegisterHealthServer(server, health.NewServer())
	go server.Serve(listener)
	defer server.Stop()
	// 0.0.0.0 reaches this machine, but unlike 127.0.0.1, it is not exempt from proxies.
	conn, err := dialPeer(strings.Replace(listener.Addr().String(), "127.0.0.1", "0.0.0.0", 1), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if _, err := healthpb.NewHealthClient(conn).Check(t.Context(), &healthpb.HealthCheckRequest{}); err != nil {
		t.Error(err)
	}
}

// A coordinator redirects only to a leader of its own log, and to none before it has read the log's name.
func TestFailover_RedirectsOnlyToLeaderOfSameCluster(t *testing.T) {
	members := []gossip.Member{{Role: gossip.Coordinator, State: gossip.Alive, LeaderLogName: gossip.LogName{1}, LeaderTerm: 9, GRPCAddresses: []string{secondAddress}}}
	for log, want := range map[gossip.LogName]string{{}: "", {1}: secondAddress, {2}: ""} {
		if got := findNewerLeader(slices.Values(members), log, 0); got != want {
			t.Errorf("log %x: got %q, want %q", log, got, want)
		}
	}
}
