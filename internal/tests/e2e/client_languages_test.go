//go:build unix

package e2e

import (
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

// These tests run the examples in Java and TypeScript, which `make clients` builds first.

// spawnClientFunc starts an example with the servers and its other arguments.
type spawnClientFunc func(c *cluster, servers string, args ...string) *process

func forEachExampleClient(t *testing.T, test func(*testing.T, spawnClientFunc)) {
	if os.Getenv("EXAMPLE_CLIENTS") == "" {
		t.Skip("SKIPPED: the clients in Java and TypeScript run in make clients")
	}
	needSQL(t)
	examples := must.Get(filepath.Abs("../../../examples"))
	for language, command := range map[string][]string{
		"Java":       {"java", "-cp", fmt.Sprintf("%s/classes:%[1]s/dependency/*", examples+"/java/target"), "Invoices"},
		"TypeScript": {"node", examples + "/typescript/dist/invoices.js"},
	} {
		t.Run(language, func(t *testing.T) {
			test(t, func(c *cluster, servers string, args ...string) *process {
				return c.spawn(command[0], slices.Concat(command[1:], []string{servers}, args)...)
			})
		})
	}
}

// expectedInvoices returns what an example prints for a number of orders.
func expectedInvoices(orders int) string {
	var lines []byte
	for id := 1; id <= orders; id++ {
		due := time.Date(2026, time.March, 3, 8, 0, id, 0, time.UTC)
		lines = fmt.Appendln(lines, id, 120*id, due.UnixMilli())
	}
	return string(lines)
}

// breakpoint is a point in a client's conversation at which a test kills the leader.
type breakpoint struct {
	name       string
	isResponse bool
	pattern    *regexp.Regexp
}

// breakpointProxy forwards a client's traffic until it matches the next breakpoint. It then holds the matching data
// back while the test kills the leader, and closes the connection.
type breakpointProxy struct {
	t               *testing.T
	reached, killed chan struct{}

	mu        sync.Mutex
	remaining []breakpoint
}

func (p *breakpointProxy) forward(to io.Writer, from io.Reader, isResponse bool) {
	buffer := make([]byte, 64<<10)
	for {
		n, err := from.Read(buffer)
		if err != nil || p.stopAtBreakpoint(buffer[:n], isResponse) {
			return
		}
		if _, err := to.Write(buffer[:n]); err != nil {
			return
		}
	}
}

// stopAtBreakpoint reports whether the data matches the next breakpoint. If so, it waits until the leader is dead.
func (p *breakpointProxy) stopAtBreakpoint(data []byte, isResponse bool) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.remaining) == 0 || p.remaining[0].isResponse != isResponse || !p.remaining[0].pattern.Match(data) {
		return false
	}
	p.remaining = p.remaining[1:]
	p.reached <- struct{}{}
	select {
	case <-p.killed:
	case <-p.t.Context().Done():
	}
	return true
}

func TestClient_ExamplesSurviveKilledLeaders(t *testing.T) {
	const orders = 100_000 // the input and the result have about 6 MB each
	middleRecords := regexp.MustCompile(`"id":50\d\d\d,`)
	breakpoints := []breakpoint{
		{"the response to SubmitJob", true, regexp.MustCompile("SELECT id")}, // the job's title
		{"the middle of the upload", false, middleRecords},
		{"the response to UploadFile", true, regexp.MustCompile(`(?s)\x00\x00\x05\x00\x00.{4}\x00{5}`)}, // an empty message in an HTTP/2 frame
		{"the middle of the result", true, middleRecords},
	}

	forEachExampleClient(t, func(t *testing.T, spawnClient spawnClientFunc) {
		c := newFailoverCluster(t, 1)
		proxy := &breakpointProxy{t: t, reached: make(chan struct{}, 1), killed: make(chan struct{}), remaining: breakpoints}
		servers := startTCPProxy(t, proxy.forward, c.standby.startupFields["listen"]) + "," + startTCPProxy(t, proxy.forward, c.serverAddress())
		client := spawnClient(c.cluster, servers, fmt.Sprint(orders))

		for _, point := range breakpoints {
			select {
			case <-proxy.reached:
			case <-client.done:
				t.Fatalf("the client ended before %s:\n%s", point.name, client.log)
			case <-time.After(c.waitTimeout):
				t.Fatalf("the client never reached %s:\n%s\n%s", point.name, client.log, c.logs())
			}
			c.coordinator.kill()
			proxy.killed <- struct{}{}
			c.awaitTakeover()
			c.standby = c.restartAsStandby(c.standby)
		}

		c.wantProcessOutput(client, expectedInvoices(orders))
		c.wantOnlyJob()
	})
}

// wantOnlyJob checks that the cluster has exactly one job, and returns its ID.
func (c *cluster) wantOnlyJob() string {
	c.Helper()
	listed := &pb.ListJobsResponse{}
	c.eventually("a job is submitted", func() bool {
		c.runAndDecode(listed, "list")
		return len(listed.Jobs) > 0
	})
	if len(listed.Jobs) != 1 {
		c.Errorf("the client has submitted %d jobs, want 1", len(listed.Jobs))
	}
	return listed.Jobs[0].GetId()
}

// startCancellingServer starts a server that ends every job call with CANCELLED and no ErrorInfo, which is how some
// gRPC libraries report a broken connection. It returns the server's address.
func startCancellingServer(t *testing.T) string {
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		if method, _ := grpc.MethodFromServerStream(stream); strings.Contains(method, "Health") {
			return status.Error(codes.Unimplemented, "clients assume that a server without health checks is healthy")
		}
		return status.Error(codes.Canceled, "the connection broke")
	}))
	listener := must.Get(net.Listen("tcp", "127.0.0.1:0"))
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return listener.Addr().String()
}

// checkRetriesOnlyFailovers checks that a client tells two errors with the same status apart. It must retry the one
// without an ErrorInfo, and give up at the coordinator's, which says that the job was cancelled. The client must also
// get past a frozen coordinator. The function spawnClient starts a client whose job prints want.
func (c *cluster) checkRetriesOnlyFailovers(spawnClient func(servers string) *process, want string) {
	client := spawnClient(startCancellingServer(c.T) + "," + c.serverAddress())
	c.run("cancel", c.wantOnlyJob()) // the job is still waiting for a worker
	c.awaitExit(client, 1, "cancelled")

	frozen := must.Get(net.Listen("tcp", "127.0.0.1:0")) // the kernel accepts connections, but nothing answers
	defer frozen.Close()
	c.startWorker("w1")
	c.wantProcessOutput(spawnClient(frozen.Addr().String()+","+c.serverAddress()), want)
}

func TestClient_ExamplesRetryOnlyFailovers(t *testing.T) {
	const orders = 3 // few enough to be sent inline
	forEachExampleClient(t, func(t *testing.T, spawnClient spawnClientFunc) {
		c := newParallelEnv(t, nil).newCluster(0)
		c.checkRetriesOnlyFailovers(func(servers string) *process { return spawnClient(c, servers, fmt.Sprint(orders)) }, expectedInvoices(orders))
	})
}

func TestClient_ExamplesCallFunction(t *testing.T) {
	forEachExampleClient(t, func(t *testing.T, spawnClient spawnClientFunc) {
		c := newParallelEnv(t, nil).newCluster(0)
		c.startRestrictedWorker(functionsBinary, "w1")
		c.eventually("the worker offers its functions", func() bool { return strings.Contains(c.run("workers").stdout, "panics") })

		client := spawnClient(c, startCancellingServer(t)+","+c.serverAddress(), "call", "panics", `"one"`, `"boom"`, `"123"`)
		want := regexp.MustCompile(`^one\nfailed: .*struck boom.*\n123\n$`)
		if got := must.Get(io.ReadAll(client.out)); !want.Match(got) {
			t.Errorf("got %q, want %v:\n%s", got, want, client.log)
		}
		c.awaitExit(client, 0)
	})
}
