//go:build linux

package e2e

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// dialAsNewClient issues a client certificate for name, and returns a connection that uses it.
func (c *cluster) dialAsNewClient(name string) *grpc.ClientConn {
	c.Helper()
	if got := c.run("admin", "certs", "pki", "--name", name, "--role", "client"); got.status != 0 {
		c.Fatalf("certs: %+v", got)
	}
	at := func(file string) string { return filepath.Join(c.dir, "pki", file) }
	keeper, err := identity.OpenCertReloader(identity.Files{Cert: at(name + ".crt"), Key: at(name + ".key"), CA: at("ca.crt")})
	if err != nil {
		c.Fatal(err)
	}
	conn, err := grpc.NewClient(c.serverAddress(), grpc.WithTransportCredentials(keeper.ClientCredentials(identity.Coordinator)))
	if err != nil {
		c.Fatal(err)
	}
	c.Cleanup(func() { conn.Close() })
	return conn
}

// peakMemoryMiB returns the process's peak resident memory, in MiB.
func (p *process) peakMemoryMiB(t *testing.T) int {
	t.Helper()
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", p.cmd.Process.Pid))
	if err != nil {
		t.Fatal(err)
	}
	_, rest, _ := strings.Cut(string(status), "VmHWM:")
	kilobytes, err := strconv.Atoi(strings.Fields(rest)[0])
	if err != nil {
		t.Fatal(err)
	}
	return kilobytes >> 10
}

// Three clients attack the coordinator. They send large requests, submit jobs that no worker can run, and request
// results without reading them. The coordinator stays within its memory limit, and still answers other clients.
func TestSecurity_CoordinatorWithstandsAbusiveClients(t *testing.T) {
	c := newTLSCluster(t, "--max-memory", "256MiB")
	name := c.writeLines("line", 1000)
	ctx, stop := context.WithCancel(t.Context())
	var bad sync.WaitGroup
	again := func(times int, do func()) {
		for range times {
			bad.Go(func() {
				for ctx.Err() == nil {
					do()
				}
			})
		}
	}
	spec := func(name string, function string) *pb.JobSpec {
		return &pb.JobSpec{Name: name, Source: &pb.Source{Records: []string{"a"}}, Stages: []*pb.Stage{{Processor: &pb.Stage_Function{Function: function}}}}
	}
	large, many, slow := c.dialAsNewClient("large"), c.dialAsNewClient("many"), c.dialAsNewClient("slow")
	waits, err := api.NewClient(slow).Submit(ctx, spec("waits", "unheard"), "")
	if err != nil {
		t.Fatal(err)
	}
	heavy := spec(strings.Repeat("x", 30<<20), "same")
	again(40, func() { _, _ = api.NewClient(large).Submit(ctx, heavy, "") })
	// Send two requests that our client would never send. The first is just under gRPC's size limit. The second
	// has so many empty list entries that they take 128 MiB when decoded.
	for _, r := range []*pb.SubmitJobRequest{{Key: strings.Repeat("x", 4<<20-100)}, {Uploads: slices.Repeat([]*pb.Upload{{}}, 1<<19)}} {
		again(20, func() { _, _ = pb.NewJobServiceClient(large).SubmitJob(ctx, r) })
	}
	again(4, func() { _, _ = api.NewClient(many).Submit(ctx, spec("nobody", "unheard"), "") })
	again(300, func() {
		stream, err := pb.NewJobServiceClient(slow).ReadResult(ctx, &pb.ReadResultRequest{Id: waits.GetId()})
		if err == nil {
			_, _ = stream.Recv()
		}
	})
	for range 5 {
		c.wantSuccess(c.runAs("client", "submit", "-q", "--wait", "--function", "same", name), c.read(name))
	}
	if peak := c.coordinator.peakMemoryMiB(t); peak > 600 {
		t.Errorf("the coordinator, which may use 256 MiB, had %d", peak)
	}
	stop()
	bad.Wait()
}
